// All consumer groups, and one group with its subscriptions, members and queues.

import { charts, historyFeed } from './chart.js';
import { openDialog, run, typed } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { address, atLeast, button, chip, consumeLine, facts, field, filter, frame, go, groupLink, heading, input, largest, link, measure, none, note, nothing, optional, perSecond, notify, section, shell, someLinks, sum, topicLink, unknown } from './parts.js';
import { reset } from './reset.js';
import { table } from './table.js';
import { count, finding, number, rate, span, t } from './words.js';

// Consumers commit their offsets every few seconds, so a lag this recent is not a backlog.
const keepsUp = (group) => group.members && Date.now() - group.since < 20_000;
const STEADY = 0.05;

export const lagAge = (each) => (each.lag && each.since ? span(Math.max(0, Date.now() - each.since)) : none());
export const memberCount = (each) => (each.members || frame.partial ? atLeast(each.members) : h('span', { class: each.lag ? 'bad' : 'soft' }, '0'));

function trend(group) {
  if (frame.partial) return unknown();
  if (!group.lag || group.trend === null) return none();
  if (keepsUp(group)) return h('span.good', {}, t('keeping up'));
  if (Math.abs(group.trend) < STEADY) return group.consumed ? t('steady') : h('span.bad', {}, t('stalled'));
  return group.trend > 0 ? h('span.bad', {}, `▲ ${rate(group.trend)}/s`) : h('span.good', {}, `▼ ${rate(-group.trend)}/s`);
}

const retriesField = (value) => field(t('Maximum retries'), input('retries', { type: 'number', min: -1, max: 1000, value, required: true }), t('After this many retries, a message becomes a dead letter. -1 means no limit.'));
const nameField = () => field(t('Name'), input('name', { required: true, maxlength: 120 }));

const create = () => openDialog({
  title: t('Create consumer group'),
  button: t('Create'),
  body: () => [h('p', {}, t('The first consumer creates its group, unless automatic creation is disabled.')), nameField(), retriesField(16)],
  run: async (form) => go('groups', (await act('create_group', form)).name),
});

const edit = (name, retries) => openDialog({
  title: t('Edit {name}', { name }),
  button: t('Save'),
  body: () => retriesField(retries),
  run: (form) => act('create_group', { name, ...form }),
});

const clone = (group, retries) => openDialog({
  title: t('Clone {group}', { group }),
  button: t('Create'),
  body: () => [h('p', {}, t('The new group starts at the same offsets.')), nameField()],
  run: async ({ name }) => {
    await act('clone', { group, name, retries });
    go('groups', name);
  },
});

const remove = (name, members) => openDialog({
  title: t('Delete {name}', { name }),
  button: t('Delete'),
  danger: true,
  body: () => [h('p', {}, t('This deletes its offsets, retries and dead letters.'), ' ', members ? t('It has {members}, which will create it again.', { members: count(members, 'member') }) : null), typed(name)],
  command: () => shell('group delete {name}', { name }),
  run: async () => {
    await act('delete_group', { group: name });
    notify(t('{name} was deleted.', { name }));
    go('groups');
  },
});

async function stack(group, client) {
  const text = await act('stack', { group, client }).catch((error) => error.message);
  openDialog({ title: t('Stack traces of {client}', { client }), body: () => h('pre.text', { tabindex: 0 }, text || t('This client reports no stack traces. RocketMQ’s Java clients do.')) });
}

function producers({ producers: all }) {
  if (!all.length) return nothing(t('No producer is connected.'));
  return table(t('Producers'), [
    [t('Producer group'), (each) => each.group, { class: 'name' }],
    [t('Client ID'), (each) => each.id, { class: 'wrap' }],
    [t('Address'), (each) => each.address, { wide: 1 }],
    [t('Language'), (each) => each.language, { wide: 1 }],
  ], all, { key: (each) => `${each.group} ${each.id}`, sorted: 0 });
}

function list(data, at) {
  const { rows, totals } = data;
  const most = Math.max(100, largest(rows, (each) => each.lag));
  return [
    heading(null, t('Consumer groups'), button(t('Create consumer group'), create)),
    filter(t('Filter by name'), at, { name: 'system', label: t('Show system groups') }),
    rows.length
      ? table(t('Consumer groups'), [
          [t('Group'), (each) => [groupLink(each.name), ' ', each.enabled ? null : chip('warn', t('paused')), each.warnings.length ? chip('bad', t('missing messages'), each.warnings.join('; ')) : null], { class: 'name', by: 'name' }],
          [t('Lag'), (each) => measure(each.lag, most, atLeast(each.lag), 'warn'), { right: true, by: 'lag', total: measure(0, 1, atLeast(totals.lag), 'blank') }],
          [t('Trend'), trend, { right: true, wide: 1, class: 'line', by: 'trend' }],
          [t('Time lag'), lagAge, { right: true, class: 'line', by: 'age' }],
          [t('Consumed/s'), (each) => perSecond(each.consumed), { right: true, wide: 1, by: 'consumed', total: perSecond(totals.consumed) }],
          [t('Members'), memberCount, { right: true, by: 'members' }],
          [t('Retrying'), (each) => atLeast(each.retries), { right: true, wide: 2, by: 'retries', total: atLeast(totals.retries) }],
          [t('Topics'), (each) => someLinks(each.topics, topicLink), { wide: 2, by: 'topics', class: 'wrap' }],
        ], rows, { key: (each) => each.name, remote: { at, data } })
      : nothing(at.all.q ? t('No group matches “{word}”.', { word: at.all.q }) : t('There are no consumer groups yet. The first consumer creates one:'), at.all.q ? null : consumeLine('TOPIC')),
    at.all.q ? null : section(t('Producers'), null, producers(data)),
  ];
}

const topicCell = (each) => (each.topic.startsWith('%') ? h('span.soft', { title: each.topic }, t('retries')) : topicLink(each.topic));

function subscriptions({ queues, filters, lag }) {
  const rows = [...new Set(queues.map((each) => each.topic))].map((topic) => {
    const own = queues.filter((each) => each.topic === topic);
    return { topic, queues: own.length, lag: sum(own, (each) => each.lag), filter: Object.hasOwn(filters, topic) ? filters[topic] : '' };
  });
  return table(t('Subscriptions'), [
    [t('Topic'), topicCell, { class: 'name' }],
    [t('Filter'), (each) => (each.filter === '*' ? t('all messages') : each.filter || none()), { class: 'wrap' }],
    [t('Queues'), (each) => number(each.queues), { right: true, by: 'queues', total: number(queues.length) }],
    [t('Lag'), (each) => atLeast(each.lag), { right: true, by: 'lag', total: atLeast(lag) }],
  ], rows, { key: (each) => each.topic, sorted: 3 });
}

const memberTable = ({ name, members }) => table(t('Members'), [
  [t('Client ID'), (each) => each.id, { class: 'name wrap' }],
  [t('Queues'), (each) => optional(each.queues), { right: true, by: 'queues' }],
  [t('Processing time'), (each) => optional(each.took, span), { right: true, wide: 1, by: 'took' }],
  [t('Failures, last minute'), (each) => optional(each.failed, (n) => h('span', { class: n ? 'bad' : null }, number(n))), { right: true, wide: 1, by: 'failed' }],
  [t('Address'), (each) => each.address, { wide: 2 }],
  [t('Language'), (each) => each.language, { wide: 2 }],
  ['', (each) => button(t('Stack'), () => stack(name, each.id)), { right: true }],
], members, { key: (each) => each.id, sorted: 0 });

function queueTable({ queues, lag }) {
  const most = Math.max(100, largest(queues, (each) => each.lag));
  return table(t('Queues'), [
    [t('Topic'), topicCell, { class: 'name' }],
    [t('Queue'), (each) => each.queue, { class: 'line' }],
    [t('Lag'), (each) => measure(each.lag, most, number(each.lag), 'warn'), { right: true, by: 'lag', total: measure(0, 1, atLeast(lag), 'blank') }],
    [t('Offset'), (each) => (each.lag ? link(address('messages', '', { topic: each.topic, queue: each.queue, offset: each.at }), number(each.at)) : number(each.at)), { right: true, by: 'at' }],
    [t('End offset'), (each) => number(each.end), { right: true, wide: 1, by: 'end' }],
    [t('Time lag'), lagAge, { right: true, wide: 1, class: 'line', by: (each) => (each.lag && each.since ? Date.now() - each.since : 0) }],
    [t('Assigned to'), (each) => each.member || none(), { wide: 2, class: 'soft wrap' }],
  ], queues, { key: (each) => `${each.topic} ${each.queue}`, sorted: 2 });
}

function one(data, at, { history }) {
  const { name, queues, members, settings } = data;
  const topics = [...new Set(queues.map((each) => each.topic).filter((each) => !each.startsWith('%')))];
  const summary = { ...data, members: members.length };
  const toggle = () => run('enable', { group: name, on: settings.enabled ? 'no' : 'yes' }, settings.enabled ? t('{name} was paused.', { name }) : t('{name} was resumed.', { name }));
  return [
    heading(link(address('groups'), t('Consumer groups')), name,
      topics.length ? [button(t('Reset offsets'), () => reset(name, topics, false)), button(t('Skip backlog'), () => reset(name, topics, true))] : null,
      button(settings.enabled ? t('Pause') : t('Resume'), toggle),
      topics.length ? button(t('Clone'), () => clone(name, settings.retries)) : null,
      button(t('Edit'), () => edit(name, settings.retries)),
      button(t('Delete'), () => remove(name, members.length))),
    settings.enabled ? null : note('warn', t('This group is paused and receives no messages.')),
    data.lag && !members.length && !frame.partial ? note('bad', t('No consumer of this group is connected.')) : null,
    data.warnings.map((each) => note('bad', finding(each))),
    facts(
      [t('Lag'), atLeast(data.lag)],
      [t('Time lag'), lagAge(data)],
      [t('Trend'), trend(summary)],
      data.lag > 0 && data.trend < -STEADY && !keepsUp(summary) && [t('Catches up in'), span((1000 * data.lag) / -data.trend)],
      [t('Members'), memberCount(summary)],
      [t('Open dead letters'), data.dead.letters ? link(address('dead', name), atLeast(data.dead.open)) : atLeast(0)],
      [t('Maximum retries'), number(settings.retries)]),
    charts(at, history, data),
    section(t('Subscriptions'), null, queues.length ? subscriptions(data) : nothing(t('This group has no subscriptions.'))),
    members.length ? section(t('Members'), null, memberTable(data)) : null,
    queues.length ? section(t('Queues'), null, queueTable(data)) : null,
  ];
}

export default {
  title: (at) => at.name || t('Consumer groups'),
  feed: ({ name, all: { q, system, sort, page } }) => (name ? ['group', { name }] : ['groups', { q, system, sort, page }]),
  beside: (at) => (at.name ? { history: historyFeed(at, 'group') } : {}),
  command: (at) => (at.name ? shell('group show {name}', at) : shell('group list')),
  view: (data, at, beside) => (at.name ? one(data, at, beside) : list(data, at)),
};
