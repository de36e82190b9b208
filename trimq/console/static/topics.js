// What grows, who reads it? One topic: its queues, its readers, its settings.

import { h } from './dom.js';
import { act } from './live.js';
import { address, ago, ask, atLeast, button, consumeLine, facts, field, filter, go, groupLink, input, largest, link, measure, nothing, reading, say, section, sendDialog, table, topicLink, typed, unknown } from './parts.js';
import { count, number, rate, t } from './words.js';

const TYPES = ['', 'NORMAL', 'FIFO', 'DELAY', 'TRANSACTION', 'PRIORITY'];
const rights = (perm) => ({ 6: t('read and write'), 4: t('read only'), 2: t('write only'), 0: t('closed') })[perm];
const day = (each) => (each.day ? number(each.day) : '–'); // brokers also say 0 before their first count

function edit(name = '', was = {}) {
  ask({
    title: name ? t('Change {name}', { name }) : t('New topic'),
    button: name ? t('Change') : t('Create'),
    body: () => [
      name ? null : field(t('Name'), input('name', { required: true, pattern: '[%\\|a-zA-Z0-9_\\-]+', maxlength: 127 }), t('Letters, digits, - and _')),
      h('div.pair', {},
        field(t('Queues in each replica group'), input('queues', { type: 'number', min: 1, max: 65535, value: was.write ?? 8 }), t('So many consumers of a group can share it.')),
        field(t('May be'), h('select', { name: 'perm' }, [6, 4, 2].map((each) => h('option', { value: each, selected: each === (was.perm ?? 6) }, rights(each)))))),
      field(t('Kind of messages'), h('select', { name: 'type' }, TYPES.map((each) => h('option', { value: each, selected: each === (was.type ?? '') }, each || t('any')))), t('Brokers of RocketMQ 5 take only messages of this kind.')),
    ],
    run: async (form) => {
      const done = await act('create_topic', { name, ...form });
      say(t('{name} has {queues} on each of {groups}.', { name: done.name, queues: count(done.queues, 'queue'), groups: count(done.on.length, 'replica group') }));
      go('topics', done.name);
    },
  });
}

async function remove(name) {
  const gone = await act('preview_delete_topic', { name }).catch((error) => ({ error: error.message }));
  ask({
    title: t('Delete {name}', { name }),
    button: t('Delete'),
    danger: true,
    body: () => [
      gone.error ? h('p', {}, gone.error) : h('p', {}, t('{messages} go with it.', { messages: count(gone.messages, 'message') }), ' ', gone.readers.length ? t('These groups read it: {names}.', { names: gone.readers.join(', ') }) : t('Nobody reads it.')),
      typed(name),
    ],
    run: async () => {
      await act('delete_topic', { name });
      say(t('{name} is deleted.', { name }));
      go('topics');
    },
  });
}

function list(data, at) {
  const rows = data.rows;
  return [
    h('div.bar', {}, h('h1', {}, t('Topics')), button(t('New topic'), () => edit()), button(t('Send a message'), () => sendDialog(), { class: 'main' })),
    filter(t('Part of a name'), at, { name: 'system', label: t('the system’s too') }),
    rows.length
      ? table(t('Topics'), [
          [t('topic'), (each) => [topicLink(each.name), each.perm === 6 ? null : h('small.warn', {}, ' ', rights(each.perm))], { class: 'name' }],
          [t('messages'), (each) => atLeast(each.messages), { right: true }],
          [t('in/s'), (each) => measure(each.rate, largest(rows, (row) => row.rate), rate(each.rate)), { right: true }],
          [t('last message'), (each) => ago(each.last), { right: true, class: 'line' }],
          [t('read by'), (each) => (each.readers.length ? each.readers.slice(0, 3).map((name, i) => [i ? ', ' : null, groupLink(name)]).concat(each.readers.length > 3 ? ` +${number(each.readers.length - 3)}` : null) : h('span.soft', {}, t('nobody'))), { wide: 1 }],
          [t('queues'), (each) => number(each.queues), { right: true, wide: 1 }],
          [t('in 24 h'), (each) => day(each), { right: true, wide: 2 }],
          [t('replica groups'), (each) => each.groups.join(', '), { wide: 2, class: 'soft' }],
        ], rows, { key: (each) => each.name })
      : nothing(at.all.q ? t('No topic has {word} in its name.', { word: at.all.q }) : t('There is no topic yet: the first message makes one.'), button(t('Send a message'), () => sendDialog(at.all.q ?? ''))),
    data.total > rows.length ? h('p.soft', {}, t('The first {n} of {total}: a part of the name narrows it down.', { n: number(rows.length), total: number(data.total) })) : null,
  ];
}

function one(data) {
  const { name, queues, readers } = data;
  const messages = queues.reduce((sum, each) => sum + each.end - each.first, 0);
  const fullest = largest(queues, (each) => each.end - each.first);
  const was = Object.values(data.settings)[0];
  return [
    h('div.bar', {},
      h('h1', {}, name),
      link(address('messages', '', { topic: name }), h('span.button', {}, t('Messages'))),
      button(t('Change'), () => edit(name, was)),
      button(t('Delete'), () => remove(name)),
      button(t('Send a message'), () => sendDialog(name), { class: 'main' })),
    facts(
      [t('messages'), atLeast(messages)],
      [t('coming in'), [rate(data.rate), h('small', {}, ` ${t('/s, last minute')}`)]],
      [t('in 24 h'), day(data)],
      [t('last message'), ago(Math.max(0, ...queues.map((each) => each.last)))],
      [t('may be'), rights(was.perm)],
      was.type ? [t('kind'), was.type] : null),
    section(t('Who reads it'), null,
      readers.length
        ? table(t('Who reads it'), [
            [t('group'), (each) => groupLink(each.group), { class: 'name' }],
            [t('behind'), (each) => atLeast(each.behind), { right: true }],
            [t('stands at'), (each) => (each.behind ? ago(each.since) : reading.partial ? unknown() : h('span.good', {}, t('the end'))), { right: true, class: 'line' }],
            [t('members'), (each) => (each.members || reading.partial ? atLeast(each.members) : h('span', { class: each.behind ? 'bad' : 'soft' }, t('none'))), { right: true }],
            [t('done/s'), (each) => rate(each.rate), { right: true, wide: 1 }],
          ], readers, { key: (each) => each.group })
        : nothing(t('No consumer group has read this topic.'), consumeLine(name))),
    section(t('Queues'), null,
      table(t('Queues'), [
        [t('queue'), (each) => link(address('messages', '', { topic: name, queue: `${each.group}:${each.id}` }), `${each.group}:${each.id}`), { class: 'name' }],
        [t('messages'), (each) => measure(each.end - each.first, fullest), { right: true }],
        [t('first'), (each) => number(each.first), { right: true, wide: 1 }],
        [t('next'), (each) => number(each.end), { right: true, wide: 1 }],
        [t('last message'), (each) => ago(each.last), { right: true, class: 'line' }],
      ], queues, { key: (each) => `${each.group}:${each.id}` })),
  ];
}

export default {
  title: (at) => at.name || t('Topics'),
  feed: (at) => (at.name ? ['topic', { name: at.name }] : ['topics', at.all]),
  command: (at) => (at.name ? ['topicStatus', '-t', at.name] : ['statsAll']),
  view: (data, at) => (at.name ? one(data) : list(data, at)),
};
