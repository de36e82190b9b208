// Who is late, by how long, growing or shrinking? Which member holds the bad queue?

import { h } from './dom.js';
import { act } from './live.js';
import { address, ago, ask, atLeast, button, consumeLine, facts, field, filter, go, groupLink, input, link, local, measure, note, nothing, reading, run, say, section, table, topicLink, typed, unknown, unlocal } from './parts.js';
import { count, finding, number, rate, span, t } from './words.js';

// Members report their progress every few seconds: what lies in between is no backlog.
const keepsUp = (each) => each.members && Date.now() - each.since < 10_000;

function trend(each) {
  if (reading.partial) return unknown();
  if (!each.behind) return h('span.soft', {}, '–');
  if (keepsUp(each)) return h('span.good', {}, t('keeps up'));
  if (each.trend === null) return h('span.soft', {}, '…');
  if (Math.abs(each.trend) < 0.05) return each.members ? t('steady') : h('span.bad', {}, t('stands still'));
  return each.trend > 0 ? h('span.bad', {}, `▲ ${rate(each.trend)}/s`) : h('span.good', {}, `▼ ${rate(-each.trend)}/s`);
}

// How late a group is, in words.
function sentence(each) {
  if (reading.partial) return h('span.warn', {}, each.behind ? t('At least {messages} behind', { messages: count(each.behind, 'message') }) : t('Its lag is unknown'));
  if (!each.behind) return h('span.good', {}, t('Has read everything'));
  if (keepsUp(each)) return h('span.good', {}, t('Keeps up with what comes'));
  const behind = count(each.behind, 'message');
  const end = each.trend < -0.05 ? ` · ${t('At this pace it is through in {span}.', { span: span((1000 * each.behind) / -each.trend) })}` : '';
  return [t('{messages} behind', { messages: behind }), each.since ? ` · ${t('{span} late', { span: span(Date.now() - each.since) })}` : '', each.trend > 0.05 ? [' ', h('b.bad', {}, t('and growing'))] : '', end];
}

// Reset and skip show first what they would do.
function move(group, topics, skip) {
  const look = async (form, now) => {
    const to = skip ? 'last' : form.to === 'time' ? unlocal(form.time) : form.to;
    const topic = form.topic || topics[0];
    if (!to || !topic) return;
    const asked = `${topic} ${to}`;
    if (asked === now.state.asked) return;
    Object.assign(now.state, { asked, seen: null }); // the button waits for this preview
    now.redraw();
    let seen;
    try {
      seen = await act('preview_reset', { group, topic, to });
    } catch (error) {
      seen = { error: error.message };
    }
    if (now.state.asked === asked) {
      Object.assign(now.state, { seen, to, topic });
      now.redraw();
    }
  };
  const first = { to: 'time', time: local(Date.now() - 3_600_000), topic: topics[0] };
  ask({
    title: skip ? t('{group}: skip what waits', { group }) : t('{group}: go on from another place', { group }),
    button: skip ? t('Skip') : t('Reset'),
    danger: skip,
    input: look,
    look: (now) => look(first, now),
    blocked: (now) => !now.state.seen || now.state.seen.error || !(now.state.seen.again + now.state.seen.skipped),
    body: (now) => [
      field(t('Topic'), h('select', { name: 'topic' }, topics.map((each) => h('option', { value: each }, each)))),
      skip ? null : h('fieldset', {},
        h('legend', {}, t('Go on')),
        h('label.check', {}, h('input', { type: 'radio', name: 'to', value: 'time', checked: true }), t('from a time'), input('time', { type: 'datetime-local', step: 1, value: first.time, 'aria-label': t('Time') })),
        h('label.check', {}, h('input', { type: 'radio', name: 'to', value: 'first' }), t('from the first message that is kept')),
        h('label.check', {}, h('input', { type: 'radio', name: 'to', value: 'last' }), t('with what comes from now on'))),
      h('section', {}, effect(now.state.seen)),
      skip ? typed(group) : null,
    ],
    run: async (form, now) => {
      const done = await act('reset', { group, topic: now.state.topic, to: now.state.to });
      say(t('{group} goes on from there in {queues}.', { group, queues: count(done.queues, 'queue') }));
    },
  });
}

function effect(seen) {
  if (!seen) return h('p.soft', {}, t('Looking what that would do …'));
  if (seen.error) return note('bad', seen.error);
  const moved = seen.rows.filter((each) => each.moves);
  return [
    note(seen.skipped ? 'warn' : 'plain',
      seen.again ? t('{messages} come again.', { messages: count(seen.again, 'message') }) : null, ' ',
      seen.skipped ? t('{messages} are skipped: this group never gets them.', { messages: count(seen.skipped, 'message') }) : null,
      moved.length ? null : t('Nothing moves: it stands there already.')),
    moved.length ? h('details', {}, h('summary', {}, count(moved.length, 'queue')), table(t('Queues'), [
      [t('queue'), (each) => each.queue, { class: 'name' }],
      [t('now'), (each) => (each.now === null ? '–' : number(each.now)), { right: true }],
      [t('then'), (each) => number(each.new), { right: true }],
    ], moved)) : null,
  ];
}

function remove(name, members) {
  ask({
    title: t('Delete {name}', { name }),
    button: t('Delete'),
    danger: true,
    body: () => [h('p', {}, t('Its offsets, retries and dead letters go with it.'), ' ', members ? t('It has {members}: they make it anew, at the end of each queue.', { members: count(members, 'member') }) : null), typed(name)],
    run: async () => {
      await act('delete_group', { group: name });
      say(t('{name} is deleted.', { name }));
      go('groups');
    },
  });
}

function make() {
  ask({
    title: t('New consumer group'),
    button: t('Create'),
    body: () => [h('p', {}, t('A group comes into being with its first member; make it before where that is switched off.')), field(t('Name'), input('name', { required: true, maxlength: 120 })), field(t('Attempts before a message is a dead letter'), input('retries', { type: 'number', min: 0, value: 16 }))],
    run: async (form) => go('groups', (await act('create_group', form)).name),
  });
}

function change(name, retries) {
  ask({
    title: t('Change {name}', { name }),
    button: t('Change'),
    body: () => field(t('Attempts before a message is a dead letter'), input('retries', { type: 'number', min: 0, value: retries, required: true })),
    run: (form) => act('create_group', { name, ...form }),
  });
}

function clone(group, retries) {
  ask({
    title: t('A new group that stands where {group} does', { group }),
    button: t('Create'),
    body: () => field(t('Name'), input('name', { required: true, maxlength: 120 })),
    run: async ({ name }) => {
      await act('clone', { group, name, retries });
      go('groups', name);
    },
  });
}

async function stack(group, client) {
  const text = await act('stack', { group, client }).catch((error) => error.message);
  ask({ title: t('What {client} is doing', { client }), body: () => h('pre.text', { tabindex: 0 }, text || t('This client does not tell; RocketMQ’s Java clients do.')) });
}

function list(data, at) {
  return [
    h('div.bar', {}, h('h1', {}, t('Consumer groups')), button(t('New group'), make)),
    filter(t('Part of a name'), at, { name: 'system', label: t('the system’s too') }),
    data.rows.length
      ? table(t('Consumer groups'), [
          [t('group'), (each) => [groupLink(each.name), each.enabled ? null : h('small.warn', {}, ' ', t('paused')), each.warnings.length ? h('small.bad', { title: each.warnings.join('; ') }, ' ', t('gets only a part')) : null], { class: 'name' }],
          [t('behind'), (each) => measure(each.behind, Math.max(100, data.rows[0].behind), atLeast(each.behind), 'warn'), { right: true }],
          [t('trend'), trend, { right: true, wide: 1, class: 'line' }],
          [t('late'), (each) => (each.behind && each.since ? span(Date.now() - each.since) : h('span.soft', {}, '–')), { right: true, class: 'line' }],
          [t('members'), (each) => (each.members || reading.partial ? atLeast(each.members) : h('span', { class: each.behind ? 'bad' : 'soft' }, t('none'))), { right: true }],
          [t('reads'), (each) => each.topics.slice(0, 3).map((name, i) => [i ? ', ' : null, topicLink(name)]).concat(each.topics.length > 3 ? ` +${number(each.topics.length - 3)}` : null), { wide: 1 }],
          [t('retries'), (each) => atLeast(each.retries), { right: true, wide: 2 }],
        ], data.rows, { key: (each) => each.name })
      : nothing(at.all.q ? t('No group has {word} in its name.', { word: at.all.q }) : t('Nobody has consumed yet. A group appears with its first member:'), at.all.q ? null : consumeLine('TOPIC')),
    data.total > data.rows.length ? h('p.soft', {}, t('The first {n} of {total}: a part of the name narrows it down.', { n: number(data.rows.length), total: number(data.total) })) : null,
    data.producers.length && !at.all.q ? section(t('Who sends'), null, table(t('Who sends'), [
      [t('producer group'), (each) => each.group, { class: 'name' }],
      [t('client'), (each) => each.id, { class: 'wrap' }],
      [t('from'), (each) => `${each.address} ${each.language}`, { wide: 1, class: 'soft' }],
    ], data.producers, { key: (each) => `${each.group} ${each.id}` })) : null,
  ];
}

function one(data) {
  const { name, queues, members, settings } = data;
  const topics = [...new Set(queues.map((each) => each.topic).filter((each) => !each.startsWith('%')))];
  const worst = [...queues].sort((a, b) => b.behind - a.behind);
  return [
    h('div.bar', {},
      h('h1', {}, name),
      button(settings.enabled ? t('Pause') : t('Go on'), () => run('enable', { group: name, on: settings.enabled ? 'no' : 'yes' }, settings.enabled ? t('{name} gets no messages until it may go on.', { name }) : t('{name} gets messages again.', { name }))),
      topics.length ? button(t('Reset …'), () => move(name, topics, false)) : null,
      topics.length ? button(t('Skip …'), () => move(name, topics, true)) : null,
      topics.length ? button(t('Clone …'), () => clone(name, settings.retries)) : null,
      button(t('Change'), () => change(name, settings.retries)),
      button(t('Delete'), () => remove(name, members.length))),
    (queues.length > 0 || reading.partial) && h('p.lead', {}, sentence({ ...data, members: members.length })),
    settings.enabled ? null : note('warn', t('It is paused: brokers give it nothing.')),
    data.behind && !members.length && !reading.partial ? note('bad', t('Nobody of this group is connected.')) : null,
    data.warnings.map((each) => note('bad', finding(each))),
    facts(
      [t('behind'), atLeast(data.behind)],
      [t('trend'), trend({ ...data, members: members.length })],
      [t('members'), atLeast(members.length)],
      [t('dead letters'), data.dead ? link(address('dead', name), atLeast(data.dead)) : atLeast(0)],
      [t('attempts'), number(settings.retries)]),
    section(t('Members'), null,
      members.length
        ? table(t('Members'), [
            [t('client'), (each) => each.id, { class: 'name wrap' }],
            [t('queues'), (each) => (each.queues === null ? '–' : number(each.queues)), { right: true }],
            [t('done/s'), (each) => (each.rate === null ? '–' : rate(each.rate)), { right: true }],
            [t('takes'), (each) => (each.took === null ? '–' : span(each.took)), { right: true, wide: 1 }],
            [t('failed, last minute'), (each) => (each.failed === null ? '–' : h('span', { class: each.failed ? 'bad' : null }, number(each.failed))), { right: true, wide: 1 }],
            [t('wants'), (each) => Object.entries(each.wants).map(([topic, what]) => (what === '*' ? topic : `${topic}: ${what}`)).join(', '), { wide: 2 }],
            [t('from'), (each) => `${each.address} ${each.language}`, { wide: 2, class: 'soft' }],
            ['', (each) => button(t('Stack'), () => stack(name, each.id)), { right: true }],
          ], members, { key: (each) => each.id })
        : nothing(t('Nobody is connected.'))),
    section(t('Queues'), null,
      queues.length
        ? table(t('Queues'), [
            [t('topic'), (each) => (each.topic.startsWith('%') ? h('span.soft', {}, t('retries')) : topicLink(each.topic)), { class: 'name' }],
            [t('queue'), (each) => `${each.group}:${each.id}`, { class: 'line' }],
            [t('behind'), (each) => measure(each.behind, Math.max(100, worst[0].behind), number(each.behind), 'warn'), { right: true }],
            [t('next'), (each) => (each.behind ? link(address('messages', '', { topic: each.topic, queue: `${each.group}:${each.id}`, offset: each.at }), number(each.at)) : number(each.at)), { right: true }],
            [t('last one stored'), (each) => ago(each.last), { right: true, wide: 1, class: 'line' }],
            [t('held by'), (each) => each.member || h('span.soft', {}, '–'), { wide: 2, class: 'soft' }],
          ], worst, { key: (each) => `${each.topic} ${each.group}:${each.id}` })
        : nothing(t('It has not read any queue.'))),
  ];
}

export default {
  title: (at) => at.name || t('Groups'),
  feed: (at) => (at.name ? ['group', { name: at.name }] : ['groups', at.all]),
  command: (at) => (at.name ? ['consumerProgress', '-g', at.name] : ['consumerProgress']),
  view: (data, at) => (at.name ? one(data) : list(data, at)),
};
