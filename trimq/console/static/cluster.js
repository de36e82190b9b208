// Is all well? Who leads? What if one more fails? And elections, as they happen.

import { h } from './dom.js';
import { act } from './live.js';
import { address, ask, button, consumeLine, field, largest, link, measure, note, placeholder, say, sendDialog, traffic, unable } from './parts.js';
import { count, number, percent, rate, size, span, t } from './words.js';

// The state of the cluster in one sentence, the worst first.
export function verdict(data, stale) {
  if (stale) return [['warn', t('The cluster’s state is unknown'), t('What follows is the last state that was read.')]];
  const found = [];
  if (data.trouble) found.push(['bad', t('No name server answers'), data.trouble]);
  else if (!data.groups.length) found.push(['bad', t('No broker is registered'), t('Start brokers whose namesrvAddr names this name server.')]);
  const hidden = data.groups.filter((each) => each.hidden);
  if (hidden.length) found.push(['warn', t('The state of {groups} is unknown', { groups: hidden.map((each) => each.name).join(', ') }), hidden[0].replicas.find((each) => each.alive && each.detail)?.detail]);
  for (const group of data.groups.filter((each) => !each.ours))
    for (const each of group.replicas) if (!each.alive) found.push(['bad', t('{names} is gone', { names: `${group.name} (${each.address})` }), each.detail]);
  const lacking = new Map(); // who is gone, and what that means → groups that miss them
  for (const group of data.groups.filter((each) => each.ours && !each.hidden)) {
    const voters = group.replicas.filter((each) => !each.learner);
    const gone = voters.filter((each) => !each.alive);
    const names = gone.map((each) => each.node || each.address).join(', ');
    if (group.leaderless !== null)
      found.push(['bad', t('{group} has no leader for {span}: nothing can be sent there', { group: group.name, span: span(group.leaderless) }), gone.length ? t('Gone: {names}', { names }) : t('An election is under way.')]);
    else if (gone.length) {
      const last = voters.length - gone.length - Math.floor(voters.length / 2) < 2;
      const key = `${names} ${last}`;
      const all = lacking.get(key) ?? { names, last, groups: [], gone: 0 };
      lacking.set(key, { ...all, groups: [...all.groups, group.name], gone: Math.max(all.gone, ...gone.map((each) => each.gone ?? 0)) });
    }
    for (const each of group.replicas) if (each.alive && each.detail) found.push(['warn', t('{node} of {group} is not well', { node: each.node, group: group.name }), each.detail]);
  }
  for (const { names, last, groups, gone } of lacking.values())
    found.push(['warn', last ? t('{names} is gone: the next failure stops writes', { names }) : t('{names} is gone', { names }), `${gone ? t('Not heard for {span}.', { span: span(gone) }) : t('Not heard since this console runs.')} ${t('Missed by: {groups}.', { groups: groups.join(', ') })}`]);
  const rank = { bad: 0, warn: 1 };
  found.sort((a, b) => rank[a[0]] - rank[b[0]]);
  if (found.length) return found;
  const ours = data.groups.filter((each) => each.ours);
  if (!ours.length) return [['good', t('All brokers answer'), t('They are not trimq’s: of replicas and elections they tell nothing.')]];
  const least = Math.min(...ours.map((group) => group.replicas.filter((each) => !each.learner).length));
  if (least < 3) return [['good', t('The brokers are well'), least === 1 ? t('There is one copy of each message: fine for trying things out.') : t('Each message has two copies.')]];
  if (ours.some((each) => each.strategy !== 'raft')) return [['good', t('The brokers are well'), t('When a master fails, somebody has to promote a slave.')]];
  const spare = Math.ceil(least / 2) - 1;
  return [['good', t('The brokers are well'), spare === 1 ? t('Any replica of a group may fail, and nothing stops.') : t('Any {n} replicas of a group may fail, and nothing stops.', { n: number(spare) })]];
}

const KINDS = {
  leads: () => t('leads'),
  elected: () => t('was elected'),
  asks: () => t('asks for votes'),
  follows: () => t('follows'),
  waits: () => t('knows no leader'),
  gone: () => t('gone'),
};

// One replica's time, from `[from, to, kind, term]`; the scale is `width` long.
function lane(spans, width, place) {
  return h('div.lane', { role: 'img', 'aria-label': spans.map(([from, to, kind, term]) => `${KINDS[kind]()} ${span(Math.abs(from - to))}, ${t('term {n}', { n: term })}`).join('; ') || t('nothing is known') },
    spans.map(([from, to, kind, term]) => {
      const [left, right] = place(from, to);
      return h('i', { class: kind, title: `${KINDS[kind]()}, ${t('term {n}', { n: term })}: ${span(Math.abs(from - to))}`, style: { left: `${(100 * left) / width}%`, width: `${(100 * (right - left)) / width}%` } }, kind === 'leads' && right - left > width / 6 ? t('term {n}', { n: term }) : null);
    }));
}

function role(each) {
  if (!each.alive) return h('span.role.bad', {}, each.gone ? t('gone for {span}', { span: span(each.gone) }) : t('gone'));
  if (each.role === 'leader') return h('span.role.leads', {}, each.ready ? t('leads') : t('was elected'));
  if (each.role === 'candidate') return h('span.role.warn', {}, t('asks for votes'));
  return h('span.role', {}, each.role === 'follower' ? t('follows') : each.learner ? t('learns') : each.role);
}

function group(each) {
  const all = each.lanes_ms;
  const newest = each.election;
  return h('section.card.group', { key: each.name },
    h('header', {},
      h('h2', {}, each.name),
      h('span.soft', {}, each.ours ? t('{strategy}, term {n}', { strategy: each.strategy, n: each.term }) : t('not trimq’s')),
      each.ours && each.replicas.length > 1 ? h('button', { type: 'button', onclick: () => handOver(each), 'aria-label': t('Hand over leadership of {group}', { group: each.name }) }, t('Hand over')) : unable(t('Hand over'), each.ours ? t('there is no other replica') : t('only with trimq’s brokers'))),
    h('div.replicas', { role: 'table', 'aria-label': t('Replicas of {group}', { group: each.name }) },
      h('div.head', { role: 'row' },
        h('span', { role: 'columnheader' }, t('replica')),
        h('span.scale', { role: 'columnheader' }, each.ours ? [h('span', {}, t('{span} ago', { span: span(all) })), h('span', {}, t('now'))] : t('address')),
        h('span.right', { role: 'columnheader' }, t('behind')),
        h('span.right', { role: 'columnheader' }, t('disk'))),
      each.replicas.map((one) =>
        h('div.replica', { role: 'row', key: one.address, class: one.alive ? null : 'gone' },
          h('span.who', { role: 'cell' }, h('b', { title: one.address }, one.node || (each.ours ? one.address : t('id {n}', { n: one.id }))), ' ', role(one)),
          h('span', { role: 'cell' }, each.ours ? lane(one.lane, all, (from, to) => [all - from, all - to]) : h('span.soft', {}, one.address)),
          h('span.right', { role: 'cell' }, one.behind === null ? '–' : one.behind ? size(one.behind) : '0'),
          h('span.right', { role: 'cell' }, one.disk === null ? '–' : h('span', { class: one.disk > 0.85 ? 'bad' : null, title: t('of its file system is used') }, percent(one.disk)))))),
    newest && each.replicas.length > 1 ? election(each, newest) : null);
}

// The last change of leader, enlarged: it is over before anybody sees it.
function election(group, pause) {
  const { from, to } = pause;
  const width = to - from;
  return h('details.election', { open: pause.ago < 60_000, key: `${group.name} ${pause.term}` },
    h('summary', {}, h('b', {}, t('{node} took over', { node: pause.leader })), ' ', t('{span} ago', { span: span(pause.ago) }), ': ', t('nobody acknowledged for'), ' ', h('b.figure', {}, span(pause.ms))),
    h('div.replicas.close', {},
      pause.lanes.map((each) => h('div.replica', { key: each.node }, h('span.who', {}, each.node), lane(each.lane, width, (a, b) => [a - from, b - from]))),
      h('div.replica', {}, h('span', {}), h('span.scale', {}, h('span.tick', { style: { left: `${(-100 * from) / width}%` } }, '0'), h('span.tick', { style: { left: `${(100 * (pause.ms - from)) / width}%` } }, span(pause.ms))))));
}

function handOver(group) {
  const others = group.replicas.filter((each) => each.alive && each.role !== 'leader' && !each.learner);
  ask({
    title: t('Hand over leadership of {group}', { group: group.name }),
    button: t('Hand over'),
    body: () => [
      h('p', {}, t('Takes some ten milliseconds, in which sends wait. Nothing is lost.')),
      field(t('To'), h('select', { name: 'node' }, h('option', { value: '' }, t('whoever is best placed')), others.map((each) => h('option', { value: each.node }, each.node)))),
    ],
    run: async (form) => {
      await act('transfer', { group: group.name, node: form.node });
      say(t('Leadership of {group} was handed over.', { group: group.name }));
    },
  });
}

// The three largest rows of another page.
function glance(page, title, unit, data, row, empty, show = number, level = '') {
  const rows = data.rows.map(row);
  if (Object.keys(data.silent).length) return h('section.card.glance', { key: page }, h('header', {}, h('h2', {}, link(address(page), title))), h('p.warn', {}, t('Not everything could be read.')));
  const first = [...rows].sort((a, b) => b[1] - a[1]).slice(0, 3);
  return h('section.card.glance', { key: page },
    h('header', {}, h('h2', {}, link(address(page), title)), first.length ? h('small', {}, unit) : null),
    first.length ? first.map(([name, value]) => h('p', { key: name }, link(address(page, name), name), measure(value, largest(first, (each) => each[1]), show(value), level))) : h('p.soft', {}, empty));
}

const glances = ({ topics, groups, dead }) =>
  h('div.glances', {},
    topics ? glance('topics', t('Topics'), t('in/s'), topics, (each) => [each.name, each.rate], t('none'), rate) : null,
    groups ? glance('groups', t('Groups'), t('messages behind'), groups, (each) => [each.name, each.behind], t('none'), number, 'warn') : null,
    dead ? glance('dead', t('Dead letters'), t('messages'), dead, (each) => [each.group, each.letters], t('No group has given up on a message.'), number, 'bad') : null);

// In their place where nobody has consumed yet; they stay until the visitor goes to another page.
let guiding = false;
window.addEventListener('hashchange', () => (guiding = false));

function firstSteps({ topics, groups }) {
  guiding ||= groups?.total === 0 && !Object.keys(groups.silent).length;
  if (!guiding || !topics) return null;
  const topic = topics.rows.find((each) => each.messages)?.name;
  return h('ol.glances.steps', { 'aria-label': t('First steps') },
    h('li.card', { class: topic ? 'done' : null }, h('h2', {}, t('Send')), h('p', {}, t('A topic that does not exist yet is created.')), button(t('Send a message'), () => sendDialog(), { class: topic ? null : 'main' })),
    h('li.card', { class: groups?.total ? 'done' : null }, h('h2', {}, t('Consume')), topic ? consumeLine(topic) : h('p', {}, t('The command for it appears here with the first message.'))),
    h('li.card', {}, h('h2', {}, t('See who has had it')), h('p', {}, t('Each message has a page that lists its consumers.')), topic ? h('a.button', { href: address('messages', '', { topic }) }, t('Messages')) : null));
}

export default {
  every: 500,
  title: () => t('Cluster'),
  feed: () => ['cluster', {}],
  beside: ['topics', 'groups', 'dead'],
  command: () => ['clusterList'],
  view(data, at, beside) {
    const [[level, what, seen], ...more] = verdict(data, beside.stale);
    if (data.groups.some((each) => each.hidden)) return [h('h1', { class: level }, what), more.map((each) => note(each[0], h('b', {}, each[1]), ' ', each[2])), placeholder(seen, button(t('Send a message'), () => sendDialog()))];
    const replicas = data.groups.flatMap((each) => each.replicas);
    return [
      h('div.card.verdict', { 'data-level': level },
        h('div', {},
          h('h1', { class: level }, what),
          h('p', {}, seen),
          more.slice(0, 5).map((each) => note(each[0], h('b', {}, each[1]), ' ', each[2])),
          more.length > 5 ? h('p', {}, link(address('health'), t('{n} more', { n: number(more.length - 5) }))) : null,
          h('p', {}, h('span.chip', {}, count(data.groups.length, 'replica group')), h('span.chip', {}, t('replicas up: {n} of {total}', { n: replicas.filter((each) => each.alive).length, total: replicas.length })))),
        traffic([...data.traffic, [0, data.in, data.out]])),
      data.groups.length ? (firstSteps(beside) ?? glances(beside)) : null,
      data.groups.length ? h('div.groups', { key: 'replicas' }, data.groups.map(group)) : placeholder(t('No replica group is known yet.'), h('p', {}, h('code', {}, 'trimq standalone'), ' ', t('starts one on this machine.'))),
      data.groups.some((each) => each.ours && each.replicas.length > 1)
        ? h('ul.legend', { 'aria-label': t('Legend') }, Object.entries(KINDS).map(([kind, name]) => h('li', {}, h('span.lane', {}, h('i', { class: kind, style: { left: '0', width: '100%' } })), name())))
        : null,
    ];
  },
};
