// Replica groups with the timelines of their roles and their last election.

import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { address, button, field, link, optional, notify, select, shell, unable } from './parts.js';
import { percent, size, span, t } from './words.js';

const KINDS = {
  leads: () => t('leader'),
  elected: () => t('elected'),
  campaigns: () => t('candidate'),
  follows: () => t('follower'),
  waits: () => t('no leader'),
  gone: () => t('down'),
};

// One replica's timeline from spans of [from, to, kind, term]; `place` maps them to a scale of length `width`.
function lane(spans, width, place) {
  const describe = ([from, to, kind, term]) => `${KINDS[kind]()}, ${t('term {n}', { n: term })}: ${span(Math.abs(from - to))}`;
  return h('div.lane', { role: 'img', 'aria-label': spans.map(describe).join('; ') || t('unknown') },
    spans.map((each) => {
      const [from, to, kind, term] = each;
      const [left, right] = place(from, to);
      return h('i', { class: kind, title: describe(each), style: { left: `${(100 * left) / width}%`, width: `${(100 * (right - left)) / width}%` } }, kind === 'leads' && right - left > width / 6 ? t('term {n}', { n: term }) : null);
    }));
}

export function role(replica) {
  if (!replica.alive) return h('span.role.bad', {}, replica.gone ? t('down for {span}', { span: span(replica.gone) }) : t('down'));
  if (replica.role === 'leader') return h('span.role.leads', {}, replica.ready ? t('leader') : t('elected'));
  if (replica.role === 'candidate') return h('span.role.warn', {}, t('candidate'));
  return h('span.role', {}, replica.role === 'follower' ? t('follower') : replica.learner ? t('learner') : replica.role);
}

export const diskUsage = (ratio) => optional(ratio, () => h('span', { class: ratio > 0.85 ? 'bad' : null }, percent(ratio)));

// The last change of leader, enlarged, since it is over in milliseconds.
function election(group, pause) {
  const { from, to } = pause;
  const width = to - from;
  return h('details.election', { open: pause.ago < 60_000, key: `${group.name} ${pause.term}` },
    h('summary', {}, h('b', {}, t('{node} took over', { node: pause.leader })), ' ', t('{span} ago', { span: span(pause.ago) }), ': ', t('writes paused for'), ' ', h('b.figure', {}, span(pause.ms))),
    h('div.replicas.close', {},
      pause.lanes.map((each) => h('div.replica', { key: each.node }, h('span.who', {}, each.node), lane(each.lane, width, (a, b) => [a - from, b - from]))),
      h('div.replica', {}, h('span', {}), h('span.scale', {}, h('span.tick', { style: { left: `${(-100 * from) / width}%` } }, '0'), h('span.tick', { style: { left: `${(100 * (pause.ms - from)) / width}%` } }, span(pause.ms))))));
}

function transfer(group) {
  const others = group.replicas.filter((each) => each.alive && each.role !== 'leader' && !each.learner);
  openDialog({
    title: t('Transfer leadership of {group}', { group: group.name }),
    button: t('Transfer'),
    body: () => [
      h('p', {}, t('Sends pause for a few tens of milliseconds. No message is lost.')),
      field(t('New leader'), select('node', [['', t('the best candidate')], ...others.map((each) => [each.node])])),
    ],
    command: () => shell('broker transfer {name}', group),
    run: async (form) => {
      await act('transfer', { group: group.name, node: form.node });
      notify(t('Leadership of {group} was transferred.', { group: group.name }));
    },
  });
}

function replicaGroup(group) {
  const all = group.lanes_ms;
  const replicated = group.replicas.length > 1;
  return h('section.card.group', { key: group.name },
    h('header', {},
      h('h3', {}, group.name),
      h('span.soft', {}, !group.trimq ? t('not a trimq broker') : group.strategy ? t('{strategy}, term {n}', { strategy: group.strategy, n: group.term }) : null,
        !group.home ? null : [' · ', group.home === group.name ? t('home of the directory, revision {n}', { n: group.revision }) : t('directory revision {n}', { n: group.revision })]),
      !group.trimq ? unable(t('Transfer leadership'), t('needs trimq brokers')) : replicated ? button(t('Transfer leadership'), () => transfer(group), { 'aria-label': t('Transfer leadership of {group}', { group: group.name }) }) : null),
    h('div.replicas', { role: 'table', 'aria-label': t('Replicas of {group}', { group: group.name }) },
      h('div.head', { role: 'row' },
        h('span', { role: 'columnheader' }, t('Node')),
        h('span.scale', { role: 'columnheader' }, group.trimq ? [h('span', {}, t('{span} ago', { span: span(all) })), h('span', {}, t('now'))] : t('Address')),
        h('span.right', { role: 'columnheader' }, t('Log lag')),
        h('span.right', { role: 'columnheader' }, t('Disk'))),
      group.replicas.map((one) =>
        h('div.replica', { role: 'row', key: one.address },
          h('span.who', { role: 'cell' }, h('b', { title: one.address }, link(address('nodes', one.name), one.node || (group.trimq ? one.address : t('ID {n}', { n: one.id })))), ' ', role(one)),
          h('span', { role: 'cell' }, group.trimq ? lane(one.lane, all, (from, to) => [all - from, all - to]) : h('span.soft', {}, one.address)),
          h('span.right', { role: 'cell' }, optional(one.behind, size)),
          h('span.right', { role: 'cell' }, diskUsage(one.disk))))),
    group.election && replicated ? election(group, group.election) : null);
}

export const replicaGroups = (groups) => [
  h('div.groups', { key: 'replicas' }, groups.map(replicaGroup)),
  groups.some((each) => each.trimq && each.replicas.length > 1)
    ? h('ul.legend', { 'aria-label': t('Legend') }, Object.entries(KINDS).map(([kind, name]) => h('li', {}, h('span.lane', {}, h('i', { class: kind, style: { left: '0', width: '100%' } })), name())))
    : null,
];
