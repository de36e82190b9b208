// Browse and search a topic's messages, and show one with its consumers and trace.

import { bodyCell, bodyView } from './body.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { address, atLeast, button, changed, consumeLine, facts, field, frame, go, groupLink, heading, input, link, linkButton, local, moment, note, nothing, perSecond, notify, section, select, shell, topicLink, unlocal } from './parts.js';
import { sendDialog } from './send.js';
import { cursorButtons, table } from './table.js';
import { count, number, size, span, t } from './words.js';

export const place = (message) => address('messages', '', { topic: message.topic, queue: message.queue, offset: message.offset });
export const messageKey = (message) => `${message.queue}@${message.offset}`;
export const cause = (letter) => [letter.error, letter.reason].filter(Boolean).join(': ');
export const clipped = (text) => h('span', { title: text }, text);
export const timeColumn = () => [t('Time'), (each) => link(place(each), moment(each.at, { fine: true })), { class: 'when', by: 'at' }];

export const messageTable = (label, rows, { opened = frame.redraw, pager } = {}) =>
  table(label, [
    timeColumn(),
    [t('Keys'), (each) => clipped(each.keys.join(' ')), { wide: 1, class: 'keys' }],
    [t('Tag'), (each) => clipped(each.tag ?? ''), { wide: 2, class: 'tag' }],
    [t('Body'), (each) => bodyCell(each, opened), { class: 'body', by: 'body' }],
    [t('Size'), (each) => size(each.size), { right: true, wide: 1, class: 'bytes', by: 'size' }],
    [t('Queue, offset'), (each) => clipped(`${each.queue} @${each.offset}`), { wide: 2, class: 'soft place' }],
  ], rows, { key: messageKey, fixed: true, pager });

function searchForm({ all }) {
  const submit = (event) => {
    event.preventDefault();
    const form = Object.fromEntries(new FormData(event.currentTarget));
    go('messages', '', { ...form, from: unlocal(form.from) });
  };
  return h('form.find', { role: 'search', 'aria-label': t('Messages'), onsubmit: submit },
    field(t('Topic'), input('topic', { value: all.topic ?? '', required: true })),
    field(t('Key or ID'), input('key', { value: all.key ?? '' })),
    field(t('Body contains'), input('q', { value: all.q ?? '' })),
    field(t('Queue'), input('queue', { value: all.queue ?? '', placeholder: 'broker-a:3' })),
    field(t('From'), input('from', { type: 'datetime-local', step: 1, value: local(+all.from) })),
    h('button.main', { type: 'submit' }, t('Search')));
}

function list(data, at) {
  const { topic, q, key, from, order, cursor } = at.all;
  const oldestFirst = Boolean(from) || order === 'oldest';
  const live = !(key || cursor || oldestFirst);
  const pause = () => location.replace(changed(at, { cursor: data.pin }));
  const state = [key ? t('With key or ID {key}', { key }) : oldestFirst ? t('Oldest first') : live ? t('Newest first, live') : t('Newest first'), q ? t('{messages} searched', { messages: count(data.looked, 'message') }) : null];
  if (data.limited) state.push(t('Only the newest {messages} with this key', { messages: count(data.looked, 'message') }));
  const controls = () => [
    h('span', {}, state.filter(Boolean).join(' · ')),
    key ? null : [
      live ? button(t('Pause'), pause) : linkButton(changed(at, { cursor: '', from: '', order: '' }), t('Newest')),
      cursorButtons(at, data.next, oldestFirst, live ? data.pin : cursor),
      linkButton(changed(at, { cursor: '', from: '', order: 'oldest' }), t('Oldest'))],
  ];
  return [
    heading(topicLink(topic), t('Messages'), button(t('Send a message'), () => sendDialog(topic), { class: 'main' })),
    searchForm(at),
    h('div.pager.above', {}, controls()),
    data.rows.length
      ? messageTable(t('Messages'), data.rows, { opened: live ? pause : frame.redraw, pager: controls() })
      : nothing(data.next ? t('No match so far. Go to the next page to continue the search.') : q || key || from ? t('No message matches.') : t('There are no messages here.')),
  ];
}

const chooseTopic = (data, at) => [
  heading(null, t('Messages')),
  searchForm(at),
  data.rows.length
    ? table(t('Topics'), [
        [t('Topic'), (each) => link(address('messages', '', { topic: each.name, q: at.all.q }), each.name), { class: 'name', by: 'name' }],
        [t('Messages'), (each) => atLeast(each.messages), { right: true, by: 'messages', total: atLeast(data.totals.messages) }],
        [t('Produced/s'), (each) => perSecond(each.produced), { right: true, by: 'produced', total: perSecond(data.totals.produced) }],
      ], data.rows, { key: (each) => each.name, remote: { at, data } })
    : nothing(t('There are no topics yet. The first message creates one.'), button(t('Send a message'), () => sendDialog())),
];

const TRACKS = {
  CONSUMED: () => ['good', t('consumed')],
  CONSUMED_BUT_FILTERED: () => ['soft', t('filtered out')],
  PULL: () => ['soft', t('unknown: the group manages its own offsets')],
  NOT_CONSUME_YET: () => ['warn', t('not consumed yet')],
  NOT_ONLINE: () => ['bad', t('not consumed, and no consumer is connected')],
  CONSUME_BROADCASTING: () => ['soft', t('unknown: broadcast consumers keep their own offsets')],
  DEAD_LETTER: () => ['bad', t('dead letter')],
  RETRYING: () => ['warn', t('waits for a retry')],
  GONE: () => ['soft', t('will not be delivered')],
  UNKNOWN: () => ['soft', t('unknown')],
};
const STEPS = { Pub: () => t('sent by'), SubBefore: () => t('delivered to'), SubAfter: () => t('processed by'), EndTransaction: () => t('transaction ended by') };

function track(each) {
  const [level, text] = (TRACKS[each.kind] ?? TRACKS.UNKNOWN)();
  return h(`span.${level}`, {}, text, each.detail ? `: ${each.detail}` : '');
}

const redeliver = (message) => openDialog({
  title: t('Redeliver'),
  button: t('Redeliver'),
  body: () => [h('p', {}, t('One member of the group processes this message now. Offsets do not change.')), field(t('Consumer group'), select('group', message.tracks.map((each) => [each.group])))],
  run: async (form) => {
    const done = await act('consume', { topic: message.topic, queue: message.queue, offset: message.offset, group: form.group });
    if (!done.by) return notify(t('{jobs} retried.', { jobs: count(1, 'job') }), { to: address('jobs', message.topic, { group: form.group, id: message.id }), text: t('Details') });
    return notify(`${done.by}: ${done.outcome} ${done.remark} (${span(done.took)})`);
  },
});

function one(data) {
  const neighbour = (step) => place({ ...data, offset: data.offset + step });
  const derived = data.topic.startsWith('%');
  return [
    heading(link(address('messages', '', { topic: data.topic }), data.topic), t('Message'),
      data.offset ? linkButton(neighbour(-1), `‹ ${t('Previous')}`) : null,
      linkButton(neighbour(1), `${t('Next')} ›`),
      data.tracks.length ? button(t('Redeliver'), () => redeliver(data)) : null,
      button(t('Send a copy'), () => sendDialog(data.of.startsWith('%') ? '' : data.of, data), { disabled: data.binary || data.truncated })),
    cause(data) ? note('bad', cause(data)) : null,
    facts(
      [t('Time'), moment(data.at, { fine: true })],
      [t('Queue'), data.queue],
      [t('Offset'), number(data.offset)],
      [t('Size'), size(data.size)],
      data.tag && [t('Tag'), data.tag],
      data.attempts > 0 && [t('Attempts'), number(data.attempts)],
      data.failed && [t('First failure'), moment(data.failed, { fine: true })],
      [t('Producer'), data.host]),
    bodyView(data),
    data.binary ? note('plain', t('Binary data, shown in hexadecimal.')) : null,
    data.truncated ? note('plain', t('Only the beginning of the body is shown.')) : null,
    derived ? null : section(t('Consumers'), null,
      data.tracks.length
        ? table(t('Consumers'), [[t('Consumer group'), (each) => groupLink(each.group), { class: 'name' }], [t('State'), track, { class: 'wrap' }]], data.tracks)
        : nothing(t('No consumer group subscribes to this topic.'), consumeLine(data.topic))),
    data.steps.length ? section(t('Trace'), null, table(t('Trace'), [
      [t('Time'), (each) => moment(each.at, { fine: true }), { class: 'line', by: 'at' }],
      [t('Event'), (each) => [(STEPS[each.what] ?? (() => each.what))(), ' ', h('b', {}, each.group), each.ok ? '' : h('span.bad', {}, ` ${t('failed')}`)], { class: 'wrap' }],
      [t('Attempt'), (each) => (each.attempt ? number(each.attempt) : ''), { right: true, wide: 1, by: 'attempt' }],
      [t('Duration'), (each) => (each.what === 'SubBefore' ? '' : span(each.cost)), { right: true, class: 'line', by: 'cost' }],
    ], data.steps)) : null,
    section(t('Properties'), null, table(t('Properties'), [[t('Name'), (each) => each[0], { class: 'name' }], [t('Value'), (each) => each[1], { class: 'wrap' }]], [[t('ID'), data.id], [t('Offset ID'), data.offset_id], ...Object.entries(data.properties)])),
  ];
}

const single = (all) => all.id || (all.topic && all.queue && all.offset !== undefined && all.offset !== '');

export default {
  every: 10000,
  title: (at) => at.all?.topic || t('Messages'),
  feed: ({ all }) => (single(all) ? ['message', all] : all.topic ? ['messages', all] : ['topics', { sort: all.sort, page: all.page }]),
  form: searchForm,
  command({ all }, data) {
    if (single(all) && data?.id) return shell('message show {id} --topic {topic}', data);
    if (!all.topic) return shell('topic list');
    const since = all.from && new Date(+all.from).toJSON();
    const base = all.key ? 'message search {topic} {key}' : `message list {topic}${all.q ? ' --contains {q}' : ''}`;
    return shell(since ? `${base} --since {since}` : base, { ...all, since });
  },
  view: (data, at) => (single(at.all) ? one(data) : at.all.topic ? list(data, at) : chooseTopic(data, at)),
};
