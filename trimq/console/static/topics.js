// All topics, and one topic with its subscriptions, queues and retention.

import { charts, historyFeed } from './chart.js';
import { openDialog, typed } from './dialog.js';
import { h } from './dom.js';
import { lagAge, memberCount } from './groups.js';
import { act } from './live.js';
import { address, ago, atLeast, button, chip, consumeLine, facts, field, filter, go, groupLink, heading, input, largest, link, linkButton, measure, none, nothing, perSecond, notify, section, select, shell, someLinks, sum, topicLink } from './parts.js';
import { NAME_PATTERN, sendDialog } from './send.js';
import { table } from './table.js';
import { count, number, size, span, t } from './words.js';

const TYPES = ['NORMAL', 'FIFO', 'DELAY', 'TRANSACTION', 'PRIORITY', 'LITE'];
const permission = (perm) => ({ 6: t('read and write'), 4: t('read only'), 2: t('write only'), 0: t('closed'), '': t('varies by replica group') })[perm];
const permOf = (topic) => (topic.permVaries ? '' : topic.perm ?? 6);

function edit(name = '', was = {}) {
  let queuesEdited = false;
  openDialog({
    title: name ? t('Edit {name}', { name }) : t('Create topic'),
    button: name ? t('Save') : t('Create'),
    body: () => [
      name ? null : field(t('Name'), input('name', { required: true, pattern: NAME_PATTERN, maxlength: 127 }), t('Letters, digits, - and _')),
      h('div.pair', {},
        was.logical ? null : field(t('Queues per replica group'), input('queues', { type: 'number', min: 1, max: 65535, oninput: () => { queuesEdited = true; }, ...(was.writeVaries ? { placeholder: t('varies by replica group') } : { value: was.write ?? 8 }) }), t('Limits how many consumers of a group can pull in parallel.')),
        field(t('Permission'), select('perm', [6, 4, 2, ...(permOf(was) ? [] : [permOf(was)])].map((each) => [each, permission(each)]), permOf(was)))),
      field(t('Message type'), select('type', [['', t('any')], ...[...new Set([...TYPES, was.type || 'NORMAL'])].map((each) => [each])], was.type ?? ''), t('RocketMQ 5 accepts only messages of this type.')),
    ],
    run: async (form) => {
      if (name && form.perm === String(permOf(was))) delete form.perm; // a drain may have begun since
      if (name && !queuesEdited) delete form.queues;
      const done = await act(name ? 'update_topic' : 'create_topic', { name, ...form });
      notify(t('{name} was saved.', done));
      go('topics', done.name);
    },
  });
}

function editRetention({ name, retention }) {
  openDialog({
    title: t('Retention of {name}', { name }),
    button: t('Save'),
    danger: true,
    body: () => [
      h('p', {}, t('Messages beyond a limit are deleted within seconds, whether or not they were consumed.')),
      field(t('Maximum age'), input('age', { value: retention.age, placeholder: '6h' }), t('For example 30m, 6h or 2d. Leave empty for the cluster’s retention, which is also the upper limit.')),
      field(t('Maximum size per queue'), input('size', { value: retention.size, placeholder: '500MiB' }), t('For example 500MiB. Leave empty for no limit.')),
    ],
    command: () => shell('topic retention {name}', { name }),
    run: async (form) => {
      await act('set_retention', { name, ...form });
      notify(t('{name} was saved.', { name }));
    },
  });
}

async function remove(name) {
  const lost = await act('preview_delete_topic', { name }).catch((error) => ({ error: error.message }));
  openDialog({
    title: t('Delete {name}', { name }),
    button: t('Delete'),
    danger: true,
    body: () => [
      h('p', {}, lost.error ?? [t('This deletes {messages}.', { messages: count(lost.messages, 'message') }), ' ', lost.readers.length ? t('Subscribed consumer groups: {names}.', { names: lost.readers.join(', ') }) : t('It has no subscriptions.')]),
      typed(name),
    ],
    command: () => shell('topic delete {name}', { name }),
    run: async () => {
      await act('delete_topic', { name });
      notify(t('{name} was deleted.', { name }));
      go('topics');
    },
  });
}

function retentionText({ age, size, compacted, until_done: untilDone }, otherwise) {
  if (untilDone) return t('until done');
  if (compacted) return t('compacted');
  return [age ? age.replace(/^\d+$/, '$&h') : otherwise, size ? t('{size} per queue', { size }) : null].filter(Boolean).join(', ');
}

const bytes = (topic) => (topic.bytes === null ? none() : atLeast(topic.bytes, size));

function list(data, at) {
  const { rows, totals } = data;
  return [
    heading(null, t('Topics'), button(t('Create topic'), () => edit()), button(t('Send a message'), () => sendDialog(), { class: 'main' })),
    filter(t('Filter by name'), at, { name: 'system', label: t('Show system topics') }),
    rows.length
      ? table(t('Topics'), [
          [t('Topic'), (each) => [topicLink(each.name), ' ', permOf(each) === 6 ? null : chip('warn', permission(permOf(each)))], { class: 'name', by: 'name' }],
          [t('Messages'), (each) => atLeast(each.messages), { right: true, by: 'messages', total: atLeast(totals.messages) }],
          [t('Size'), bytes, { right: true, wide: 1 }],
          [t('Produced/s'), (each) => perSecond(each.produced), { right: true, by: 'produced', total: perSecond(totals.produced) }],
          [t('Consumed/s'), (each) => perSecond(each.consumed), { right: true, wide: 2, by: 'consumed', total: perSecond(totals.consumed) }],
          [t('Lag'), (each) => atLeast(each.lag), { right: true, by: 'lag', total: atLeast(totals.lag) }],
          [t('Consumer groups'), (each) => (each.readers.length ? someLinks(each.readers, groupLink) : none()), { wide: 1, by: 'readers', class: 'wrap' }],
          [t('Queues'), (each) => number(each.queues), { right: true, wide: 1, by: 'queues', total: number(totals.queues) }],
          [t('Retention'), (each) => retentionText(each.retention) || h('span.soft', {}, t('default')), { wide: 2, by: 'retention' }],
        ], rows, { key: (each) => each.name, remote: { at, data } })
      : nothing(at.all.q ? t('No topic matches “{word}”.', { word: at.all.q }) : t('There are no topics yet. The first message creates one.'), button(t('Send a message'), () => sendDialog())),
  ];
}

function one(data, at, { history }) {
  const { name, queues, readers } = data;
  const held = (queue) => queue.end - queue.first;
  const messages = sum(queues, held);
  const lag = sum(readers, (each) => each.lag);
  const fullest = largest(queues, held);
  const was = data.settings;
  return [
    heading(link(address('topics'), t('Topics')), name,
      linkButton(address('messages', '', { topic: name }), t('Browse messages')),
      button(t('Edit'), () => edit(name, was)),
      data.retention.compacted ? null : button(t('Retention'), () => editRetention(data)),
      button(t('Delete'), () => remove(name)),
      button(t('Send a message'), () => sendDialog(name), { class: 'main' })),
    facts(
      [t('Messages'), atLeast(messages)],
      [t('Size'), bytes(data)],
      [t('Last message'), ago(largest(queues, (each) => each.last))],
      [t('Retention'), retentionText(data.retention, data.kept ? span(data.kept) : t('default'))],
      [t('Permission'), permission(permOf(was))],
      was.type && [t('Message type'), was.type],
      data.schedules > 0 && [t('Schedules'), link(address('waiting', 'schedules', { topic: name }), number(data.schedules))]),
    charts(at, history, { ...data, lag }),
    section(t('Subscriptions'), null,
      readers.length
        ? table(t('Subscriptions'), [
            [t('Consumer group'), (each) => groupLink(each.group), { class: 'name' }],
            [t('Lag'), (each) => atLeast(each.lag), { right: true, by: 'lag', total: atLeast(lag) }],
            [t('Time lag'), lagAge, { right: true, class: 'line', by: (each) => (each.lag && each.since ? Date.now() - each.since : 0) }],
            [t('Consumed/s'), (each) => perSecond(each.consumed), { right: true, wide: 1, by: 'consumed', total: perSecond(data.consumed) }],
            [t('Members'), memberCount, { right: true, by: 'members' }],
          ], readers, { key: (each) => each.group, sorted: 1 })
        : nothing(t('No consumer group subscribes to this topic.'), consumeLine(name))),
    section(t('Queues'), null,
      table(t('Queues'), [
        [t('Queue'), (each) => link(address('messages', '', { topic: name, queue: each.queue }), each.queue), { class: 'name' }],
        [t('Messages'), (each) => measure(held(each), fullest), { right: true, by: held, total: measure(0, 1, atLeast(messages), 'blank') }],
        [t('First offset'), (each) => number(each.first), { right: true, wide: 1, by: 'first' }],
        [t('End offset'), (each) => number(each.end), { right: true, wide: 1, by: 'end' }],
        [t('Last message'), (each) => ago(each.last), { right: true, class: 'line', by: 'last' }],
      ], queues, { key: (each) => each.queue, sorted: 0 })),
  ];
}

export default {
  title: (at) => at.name || t('Topics'),
  feed: ({ name, all: { q, system, sort, page } }) => (name ? ['topic', { name }] : ['topics', { q, system, sort, page }]),
  beside: (at) => (at.name ? { history: historyFeed(at, 'topic') } : {}),
  command: (at) => (at.name ? shell('topic show {name}', at) : at.all.system ? shell('topic list --all') : shell('topic list')),
  view: (data, at, beside) => (at.name ? one(data, at, beside) : list(data, at)),
};
