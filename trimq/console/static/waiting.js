// Messages that are not delivered yet: delayed messages, cron schedules and open transactions.

import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { address, ago, button, field, heading, input, link, linkButton, moment, nothing, placeholder, notify, shell, tabs, topicLink } from './parts.js';
import { NAME_PATTERN, sendDialog } from './send.js';
import { table } from './table.js';
import { number, size, span, t } from './words.js';

function due(each) {
  const left = each.due - Date.now();
  return left > 0 ? t('in {span}', { span: span(left) }) : h('span.warn', {}, t('now'));
}

const cancel = (message) => openDialog({
  title: t('Cancel this delayed message?'),
  button: t('Cancel delivery'),
  danger: true,
  body: () => h('p', {}, t('It will never be delivered to {topic}.', message)),
  command: () => shell('message cancel {topic} {id}', message),
  run: async () => {
    await act('cancel_timer', { topic: message.topic, id: message.id });
    notify(t('The message was cancelled.'));
  },
});

const createSchedule = (topic) => openDialog({
  title: t('Create schedule'),
  button: t('Create'),
  body: () => [
    h('div.pair', {},
      field(t('Topic'), input('topic', { value: topic, required: true, pattern: NAME_PATTERN })),
      field(t('Name'), input('name', { required: true }), t('Replaces the topic’s schedule of the same name.'))),
    h('div.pair', {},
      field(t('Cron expression'), input('cron', { required: true, placeholder: '0 3 * * *' }), t('Minute, hour, day, month, weekday.')),
      field(t('Time zone'), input('zone', { value: 'UTC', required: true }))),
    field(t('Body'), h('textarea', { name: 'body', rows: 4, spellcheck: 'false' })),
  ],
  run: async (form) => {
    await act('create_schedule', form);
    notify(t('{name} was saved.', form));
  },
});

const deleteSchedule = (schedule) => openDialog({
  title: t('Delete {name}', schedule),
  button: t('Delete'),
  danger: true,
  body: () => h('p', {}, t('This schedule will send no more messages to {topic}.', schedule)),
  command: () => shell('schedule delete {topic} {name}', schedule),
  run: async () => {
    await act('delete_schedule', { topic: schedule.topic, name: schedule.name });
    notify(t('{name} was deleted.', schedule));
  },
});

const topicColumn = (at) => [t('Topic'), (each) => (at.all.topic ? topicLink(each.topic) : link(address('waiting', at.name, { topic: each.topic }), each.topic)), { class: 'name' }];

const delayed = ({ rows, more }, at) => [
  rows.length
    ? table(t('Delayed messages'), [
        [t('Due'), due, { class: 'line', by: 'due' }],
        [t('Time'), (each) => moment(each.due), { class: 'line', wide: 1, by: 'due' }],
        topicColumn(at),
        [t('Keys'), (each) => each.keys.join(' '), { wide: 1, class: 'wrap' }],
        [t('Tag'), (each) => each.tag ?? '', { wide: 2, class: 'wrap' }],
        [t('Size'), (each) => size(each.size), { right: true, wide: 1, by: 'size' }],
        [t('ID'), (each) => h('span.mono', {}, each.id), { wide: 2, class: 'soft' }],
        ['', (each) => button(t('Cancel'), () => cancel(each)), { right: true }],
      ], rows, { key: (each) => `${each.group} ${each.handle || each.id}`, sorted: 0 })
    : nothing(t('There are no delayed messages.')),
  more ? h('p.soft', {}, t('These are the next {n}. Select a topic to see only its messages.', { n: number(rows.length) })) : null,
];

const schedules = ({ rows }, at) =>
  rows.length
    ? table(t('Schedules'), [
        [t('Name'), (each) => each.name, { class: 'name' }],
        topicColumn(at),
        [t('Cron expression'), (each) => h('code', {}, each.cron), { wide: 1 }],
        [t('Time zone'), (each) => each.zone, { wide: 2 }],
        [t('Next run'), due, { class: 'line', by: 'due' }],
        [t('Time'), (each) => moment(each.due), { class: 'line', wide: 1, by: 'due' }],
        ['', (each) => button(t('Delete'), () => deleteSchedule(each)), { right: true }],
      ], rows, { key: (each) => `${each.topic} ${each.name}`, sorted: 4 })
    : nothing(t('There are no schedules. A schedule sends a message at the times of a cron expression.'));

const transactions = ({ rows, open }) => [
  rows.length
    ? table(t('Open transactions'), [
        [t('Started'), (each) => ago(each.begun_ms), { class: 'line', by: 'begun_ms' }],
        [t('Topic'), (each) => topicLink(each.topic), { class: 'name' }],
        [t('Producer group'), (each) => each.producer_group, { wide: 1 }],
        [t('Checks'), (each) => number(each.checks), { right: true, wide: 1, by: 'checks' }],
        [t('Last check'), (each) => ago(each.checks && each.checked_ms), { wide: 1, by: 'checked_ms' }],
        [t('ID'), (each) => h('span.mono', {}, each.id), { wide: 2, class: 'soft' }],
        ['', (each) => link(address('messages', '', { topic: 'RMQ_SYS_TRANS_HALF_TOPIC', queue: `${each.broker}:0`, offset: each.offset }), t('View')), { right: true }],
      ], rows, { key: (each) => `${each.broker} ${each.offset}`, sorted: 0 })
    : nothing(t('There are no open transactions.')),
  open > rows.length ? h('p.soft', {}, t('The oldest {n} of {total}', { n: number(rows.length), total: number(open) })) : null,
];

const VIEWS = { delayed, schedules, transactions };
const kindOf = (at) => (Object.hasOwn(VIEWS, at.name) ? at.name : 'delayed');

export default {
  title: () => t('Scheduled'),
  feed: (at) => ['waiting', { kind: kindOf(at), topic: at.all.topic }],
  command({ name, all }) {
    if (name === 'transactions') return null;
    if (name === 'schedules') return all.topic ? shell('schedule list {topic}', all) : shell('schedule list');
    return all.topic ? shell('message delayed {topic}', all) : shell('message delayed');
  },
  view: (data, at, { apache }) => [
    heading(null, at.all.topic ? t('Scheduled for {topic}', at.all) : t('Scheduled'),
      at.all.topic ? linkButton(address('waiting', at.name), t('All topics')) : null,
      button(t('Create schedule'), () => createSchedule(at.all.topic ?? ''), { disabled: apache }),
      button(t('Send a message'), () => sendDialog(at.all.topic ?? ''), { class: 'main' })),
    tabs(at, ['', t('Delayed messages')], ['schedules', t('Schedules')], ['transactions', t('Open transactions')]),
    data.unable ? placeholder(apache ? t('RocketMQ brokers cannot list these.') : data.unable) : VIEWS[kindOf(at)](data, at),
  ],
};
