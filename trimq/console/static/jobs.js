// Tasks with their counts, the jobs of one state, and one job with its attempts and traceback.

import { bodyView } from './body.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { address, ago, atLeast, button, changed, chip, facts, frame, groupLink, heading, link, linkButton, moment, none, note, nothing, notify, perSecond, section, shell, sum } from './parts.js';
import { cursorButtons, table } from './table.js';
import { count, number, span, t } from './words.js';

const STATES = {
  scheduled: () => t('Scheduled'),
  waiting: () => t('Waiting'),
  running: () => t('Running'),
  retrying: () => t('Retrying'),
  dead: () => t('Dead'),
  done: () => t('Done'),
  gone: () => t('Gone'),
};
const COUNTED = ['scheduled', 'waiting', 'running', 'retrying', 'dead'];
const LEVELS = { retrying: 'warn', dead: 'bad', done: 'good', running: 'active' };
const mayRetry = (state) => state === 'retrying' || state === 'dead';
const mayCancel = (state) => COUNTED.includes(state) && state !== 'running';

const selected = new Set();
window.addEventListener('hashchange', () => selected.clear());

const ownGroup = (each) => (each.group === each.topic ? '' : each.group);
const taskAddress = (each, more = {}) => address('jobs', each.topic, { group: ownGroup(each), ...more });
export const jobAddress = (job) => taskAddress(job, { id: job.id });
const taskLink = (each) => [link(taskAddress(each), each.topic), ownGroup(each) ? h('small', {}, ` ${each.group}`) : null];
const stateChip = (job) => chip(LEVELS[job.state], (STATES[job.state] ?? (() => t('Unknown')))());
const clipped = (text, name = 'span') => h(name, { title: text }, text);
const soon = (ms) => (ms > Date.now() ? t('in {span}', { span: span(1000 * Math.ceil((ms - Date.now()) / 1000)) }) : t('now'));
const when = (job) => (job.due ? soon(job.due) : ago(job.since ?? job.sent));
const age = (task) => (task.oldest ? span(Math.max(1000, 1000 * Math.floor((Date.now() - task.oldest) / 1000))) : none());
const isStranded = (task) => !task.workers.length && task.waiting + task.retrying + task.running > 0;
const workers = (task) => h('span', { class: isStranded(task) ? 'bad' : null, title: task.workers.join('\n') }, atLeast(task.workers.length));
const counted = (task, state) => (state === 'scheduled' && !task.has_all_scheduled ? `≥ ${number(task[state])}` : atLeast(task[state]));

function change(kind, task, ids, again = false) {
  const jobs = count(ids.length, 'job');
  const isRetry = kind === 'retry';
  const text = !isRetry ? t('They will not run, and this cannot be undone. A job that is running by now is left alone.') : again ? t('This job is done. It will run a second time.') : t('They run as soon as a worker is free. A dead job starts again with its first attempt.');
  openDialog({
    title: isRetry ? t('Retry {jobs}', { jobs }) : t('Cancel {jobs}', { jobs }),
    button: isRetry ? t('Run now') : t('Cancel {jobs}', { jobs }),
    danger: !isRetry || again,
    dismiss: t('Back'),
    body: () => h('p', {}, text),
    command: () => ids.length === 1 && !again && (isRetry ? shell('job retry {topic} {id} -g {group}', { ...task, id: ids[0] }) : shell('job cancel {topic} {id} -g {group}', { ...task, id: ids[0] })),
    run: async () => {
      const done = await act(`${kind}_jobs`, { task: task.topic, group: task.group, ids: ids.join(' '), again: again ? 'yes' : '' });
      selected.clear();
      const changedJobs = count(done.changed, 'job');
      notify([
        isRetry ? t('{jobs} retried.', { jobs: changedJobs }) : t('{jobs} cancelled.', { jobs: changedJobs }),
        done.left ? t('{n} not changed: {reason}', { n: number(done.left), reason: done.reason || t('they are in another state by now') }) : '',
      ].join(' '));
    },
  });
}

function searchForm(at) {
  const submit = (event) => {
    event.preventDefault();
    location.hash = address('jobs', at.name, { group: at.all.group, q: new FormData(event.currentTarget).get('q').trim() });
  };
  return h('form.filter', { role: 'search', 'aria-label': t('Jobs'), onsubmit: submit },
    h('input', { type: 'search', name: 'q', value: at.all.q ?? '', placeholder: t('Job ID or idempotency key'), 'aria-label': t('Job ID or idempotency key') }));
}

const summary = (job) => (job.reason ? clipped(job.reason) : job.error && job.state !== 'done' ? clipped(job.error, 'span.bad') : job.worker ? clipped(job.worker, 'span.soft') : null);
const nameColumn = () => [t('Job'), (each) => link(jobAddress(each), clipped(each.keys.join(' ') || `…${each.id.slice(-12)}`)), { class: 'job' }];
const detailColumns = () => [
  [t('Arguments'), (each) => (each.body === null ? none() : clipped(each.body.slice(0, 200), 'code')), { wide: 1 }],
  [t('Last error or note'), summary, { class: 'outcome' }],
  [t('Attempt'), (each) => (each.attempt ? number(each.attempt) : none()), { right: true, wide: 2, class: 'bytes', by: 'attempt' }],
  [t('When'), when, { right: true, wide: 1, class: 'tag', by: (each) => each.due ?? each.since ?? each.sent }],
];

export const foundTable = (rows) =>
  table(t('Jobs'), [nameColumn(), [t('Task'), taskLink, { wide: 1, class: 'keys' }], [t('State'), stateChip, { class: 'tag' }], ...detailColumns()], rows, { key: (each) => `${each.topic} ${each.group} ${each.id}`, fixed: true });

const found = (rows) => (rows.length ? foundTable(rows) : nothing(t('No job has this ID or key. It may not have been sent yet, or be past retention.')));

function countColumn(rows, state) {
  const cell = (each) => (each[state] ? h('a', { href: taskAddress(each, { state }), class: LEVELS[state] }, counted(each, state)) : h('span.soft', {}, counted(each, state)));
  return [STATES[state](), cell, { right: true, by: state, wide: state === 'scheduled' || state === 'running' ? 1 : 0, total: atLeast(sum(rows, (each) => each[state])) }];
}

const taskList = ({ rows, found: jobs }, at) => [
  heading(null, t('Jobs'), searchForm(at)),
  at.all.q ? section(t('Search for “{word}”', { word: at.all.q }), null, found(jobs)) : null,
  rows.filter(isStranded).slice(0, 3).map((each) => note('bad', t('{task} has jobs, but no worker.', { task: each.topic }))),
  rows.length
    ? table(t('Tasks'), [
        [t('Task'), taskLink, { class: 'name', by: 'topic' }],
        ...COUNTED.map((state) => countColumn(rows, state)),
        [t('Finished/s'), (each) => perSecond(each.per_second), { right: true, wide: 2, by: 'per_second' }],
        [t('Oldest'), age, { right: true, wide: 1, by: (each) => -(each.oldest ?? Infinity) }],
        [t('Workers'), workers, { right: true, wide: 1, by: (each) => each.workers.length }],
      ], rows, { key: (each) => `${each.topic} ${each.group}`, sorted: 0 })
    : nothing(t('There are no tasks yet. The first job or worker creates one.')),
];

function jobTable({ task, state, rows, next }, at) {
  const toggle = (ids) => (event) => {
    for (const id of ids) selected[event.currentTarget.checked ? 'add' : 'delete'](id);
    frame.redraw();
  };
  const all = rows.map((each) => each.id);
  const chosen = all.filter((id) => selected.has(id));
  const box = ['', (each) => h('input', { type: 'checkbox', checked: selected.has(each.id), onchange: toggle([each.id]), 'aria-label': t('Select {id}', each) }), { class: 'box' }];
  const oldestFirst = COUNTED.includes(state) && state !== 'dead';
  const pager = [h('span', {}, oldestFirst ? t('Oldest first') : t('Newest first')), cursorButtons({ ...at, all: { ...at.all, state } }, next, oldestFirst)];
  if (!rows.length) return nothing(next ? t('No match so far. Go to the next page to continue the search.') : t('No job is in this state.'), next ? h('div.bar', {}, pager[1]) : null);
  return [
    mayCancel(state) ? h('div.bar', {},
      h('label.check', {}, h('input', { type: 'checkbox', checked: chosen.length === all.length, onchange: toggle(all) }), t('Select all on this page')),
      mayRetry(state) ? button(t('Retry selected'), () => change('retry', task, chosen), { disabled: !chosen.length }) : null,
      button(t('Cancel selected'), () => change('cancel', task, chosen), { disabled: !chosen.length })) : null,
    table(t('Jobs'), [...(mayCancel(state) ? [box] : []), nameColumn(), ...detailColumns()], rows, { key: (each) => each.id, fixed: true, pager }),
  ];
}

function taskPage(data, at) {
  const { task, state } = data;
  const tab = (name) => h('a', { href: taskAddress(task, { state: name }), 'aria-current': name === state ? 'page' : null }, STATES[name](), COUNTED.includes(name) ? [' ', h('b', { class: task[name] ? LEVELS[name] : 'soft' }, counted(task, name))] : null);
  return [
    heading(link(address('jobs'), t('Jobs')), task.topic, searchForm(at)),
    isStranded(task) ? note('bad', t('{task} has jobs, but no worker.', { task: task.topic })) : null,
    facts([t('Finished/s'), perSecond(task.per_second)], [t('Oldest'), age(task)], [t('Workers'), workers(task)], ownGroup(task) && [t('Consumer group'), groupLink(task.group)]),
    h('div.tabs.states', {}, Object.keys(STATES).map(tab)),
    state ? jobTable(data, at) : found(data.rows),
  ];
}

const attempt = (each, isLast) =>
  h('details.attempt.card', { key: `${each.at} ${each.attempt}`, open: isLast },
    h('summary', {}, h('b', {}, t('Attempt {n}', { n: number(each.attempt) })), ' ', h('span.bad', {}, each.error), h('small', {}, ago(each.at), each.worker ? ` · ${each.worker}` : null)),
    each.traceback ? h('pre.text', { tabindex: 0, role: 'group', 'aria-label': t('Traceback') }, each.traceback) : h('p.soft', {}, t('No traceback was recorded.')));

function jobPage(job, at) {
  if (!job.place) return [heading(link(taskAddress(job), job.topic), job.id), found([])];
  return [
    heading(link(taskAddress(job), job.topic), job.keys.join(' ') || job.id,
      mayCancel(job.state) ? button(t('Cancel job'), () => change('cancel', job, [job.id])) : null,
      mayRetry(job.state) ? button(t('Retry now'), () => change('retry', job, [job.id]), { class: 'main' }) : null,
      job.state === 'done' && job.body !== null ? button(t('Run again'), () => change('retry', job, [job.id], true)) : null),
    facts(
      [t('State'), [stateChip(job), job.reason ? h('small', {}, job.reason) : null]],
      job.attempt > 0 && [t('Attempt'), number(job.attempt)],
      job.due && [t('Next attempt'), [soon(job.due), ' ', h('small', {}, moment(job.due))]],
      job.since && [t('Since'), ago(job.since)],
      [t('Sent'), moment(job.sent)],
      job.worker && [t('Worker'), job.worker]),
    section(t('Arguments'), null, job.body === null ? h('p.soft', {}, t('They were deleted, or this account may not read them.')) : bodyView(job)),
    job.failures.length ? section(t('Failed attempts'), null, job.failures.toReversed().map((each, i) => attempt(each, i === 0))) : null,
    at.all.details
      ? section(t('Details'), null, facts([t('ID'), h('code', {}, job.id)], [t('Consumer group'), groupLink(job.group)], [t('Stored in'), link(address('messages', '', job.place), `${job.place.topic} ${job.place.queue} @${job.place.offset}`)]))
      : h('div.bar', {}, linkButton(changed(at, { details: 'yes' }), t('Details'))),
  ];
}

export default {
  title: (at) => at.name || t('Jobs'),
  feed: ({ name, all }) => (!name ? ['tasks', { q: all.q }] : all.id ? ['job', { task: name, group: all.group, id: all.id }] : ['jobs', { ...all, task: name }]),
  command(at) {
    if (!at.name) return shell('job list');
    const values = { ...at.all, task: at.name, group: at.all.group ?? at.name };
    if (at.all.id) return at.all.group ? shell('job show {task} {id} -g {group}', values) : shell('job show {task} {id}', values);
    return at.all.group ? shell('job list {task} -g {group}', values) : shell('job list {task}', values);
  },
  view: (data, at) => (!at.name ? taskList(data, at) : at.all.id ? jobPage(data, at) : taskPage(data, at)),
};
