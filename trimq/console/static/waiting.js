// What is due when, and which transactions are undecided, for how long?

import { h } from './dom.js';
import { address, ago, button, link, moment, nothing, placeholder, run, section, sendDialog, table, topicLink, unable } from './parts.js';
import { number, size, span, t } from './words.js';

function due(each) {
  const left = each.due - Date.now();
  return left > 0 ? t('in {span}', { span: span(left) }) : h('span.warn', {}, t('due'));
}

// Their messages are stored and hidden until their producers say what becomes of them.
function transactions(told) {
  if (!told) return placeholder(t('These brokers do not tell their undecided transactions.'));
  if (!told.open) return nothing(t('No transaction waits for a decision.'));
  return [
    table(t('Undecided transactions'), [
      [t('since'), (each) => ago(each.begunMs), { class: 'line name' }],
      [t('topic'), (each) => topicLink(each.topic), { class: 'name' }],
      [t('producers to decide it'), (each) => each.producerGroup, { wide: 1 }],
      [t('asked'), (each) => (each.checks ? t('{n} times, last {span} ago', { n: number(each.checks), span: span(Date.now() - each.checkedMs) }) : t('not yet')), { wide: 1 }],
      [t('id'), (each) => h('span.mono', {}, each.msgId), { wide: 2, class: 'soft' }],
      ['', (each) => link(address('messages', '', { topic: 'RMQ_SYS_TRANS_HALF_TOPIC', queue: `${each.group}:0`, offset: each.offset }), t('Look at it')), { right: true }],
    ], told.rows, { key: (each) => `${each.group} ${each.offset}` }),
    told.open > told.rows.length ? h('p.soft', {}, t('The oldest {n} of {total}', { n: number(told.rows.length), total: number(told.open) })) : null,
  ];
}

export default {
  title: () => t('Waiting'),
  feed: (at) => ['waiting', { topic: at.all.topic }],
  command: (at) => ['timer', 'list', ...(at.all.topic ? ['-t', at.all.topic] : [])],
  view: (data, at, { foreign }) => [
    h('div.bar', {}, h('h1', {}, t('Waiting for their time')), button(t('Send one'), () => sendDialog(at.all.topic ?? ''), { class: 'main' })),
    data.unable ? placeholder(t('These brokers do not tell what waits: {reason}', { reason: foreign ? t('RocketMQ has no request for it.') : data.unable }), unable(t('Call back'))) : null,
    data.rows.length
      ? table(t('Waiting for their time'), [
          [t('due'), due, { class: 'line name' }],
          [t('at'), (each) => moment(each.due), { class: 'line', wide: 1 }],
          [t('topic'), (each) => topicLink(each.topic), { class: 'name' }],
          [t('keys'), (each) => each.keys.join(' '), { wide: 1 }],
          [t('tag'), (each) => each.tag ?? '', { wide: 2 }],
          [t('size'), (each) => size(each.size), { right: true, wide: 1 }],
          [t('id'), (each) => h('span.mono', {}, each.id), { wide: 2, class: 'soft' }],
          ['', (each) => button(t('Call back'), () => run('cancel_timer', { topic: each.topic, id: each.id }, t('It is called back: nobody gets it.'))), { right: true }],
        ], data.rows, { key: (each) => `${each.group} ${each.handle || each.id}` })
      : data.unable ? null : nothing(t('No message waits for its time.'), h('span', {}, t('Send one with a delay, and it stands here until it is due.'))),
    section(t('Undecided transactions'), null, transactions(data.transactions)),
    data.more ? h('p.soft', {}, t('The next {n}; choose a topic to see its own.', { n: number(data.rows.length) }), ' ', link(address('topics'), t('Topics'))) : null,
  ],
};
