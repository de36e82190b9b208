// The nodes of the cluster, and one node with its replicas.

import { h } from './dom.js';
import { address, ago, chip, facts, heading, link, linkButton, none, note, nothing, optional, section, shell, sum } from './parts.js';
import { diskUsage, replicaGroups, role } from './replicas.js';
import { table } from './table.js';
import { number, rate, size, span, t } from './words.js';

const distinct = (replicas, field) => [...new Set(replicas.map((each) => each[field]).filter(Boolean))].join(', ');

const total = (rows, field) => (rows.length && rows.every((each) => each[field] !== null) ? sum(rows, (each) => each[field]) : null);

function nodes(data) {
  const replicas = data.groups.flatMap((group) => group.replicas.map((each) => ({ ...each, group: group.name })));
  return [...new Set(replicas.map((each) => each.name))].sort().map((name) => {
    const own = replicas.filter((each) => each.name === name);
    const up = own.filter((each) => each.alive);
    const disks = up.map((each) => each.disk).filter((each) => each !== null);
    return {
      name,
      replicas: own,
      up: up.length,
      leaders: up.filter((each) => each.role === 'leader').length,
      since: Math.max(0, ...up.map((each) => each.since)),
      disk: disks.length ? Math.max(...disks) : null,
      memory: total([...new Map(up.map((each) => [each.pid, each])).values()], 'memory'), // replicas may share a process
      connections: total(up, 'connections'),
      ...Object.fromEntries(['host', 'version', 'commit'].map((field) => [field, distinct(own, field)])),
    };
  });
}

function state({ replicas, up }) {
  if (!up) return h('span.bad', {}, t('down'));
  if (replicas.some((each) => each.role === 'unknown')) return h('span.warn', {}, t('unknown'));
  return up < replicas.length || replicas.some((each) => each.detail) ? h('span.warn', {}, t('degraded')) : h('span.good', {}, t('up'));
}

const uptime = (node) => (node.since ? span(Math.max(0, Date.now() - node.since)) : none());

function list(all) {
  return [
    heading(null, t('Nodes')),
    all.length
      ? table(t('Nodes'), [
          [t('Node'), (each) => link(address('nodes', each.name), each.name), { class: 'name' }],
          [t('State'), state],
          [t('Host'), (each) => each.host, { wide: 1 }],
          [t('Version'), (each) => each.version || none()],
          [t('Commit'), (each) => h('span.mono', {}, each.commit || '–'), { wide: 1 }],
          [t('Replicas'), (each) => number(each.replicas.length), { right: true, wide: 1, by: (each) => each.replicas.length, total: number(sum(all, (each) => each.replicas.length)) }],
          [t('Leaders'), (each) => number(each.leaders), { right: true, by: 'leaders', total: number(sum(all, (each) => each.leaders)) }],
          [t('Disk'), (each) => diskUsage(each.disk), { right: true, by: 'disk' }],
          [t('Memory'), (each) => optional(each.memory, size), { right: true, wide: 1, by: 'memory' }],
          [t('Connections'), (each) => optional(each.connections), { right: true, wide: 1, by: 'connections' }],
          [t('Uptime'), uptime, { right: true, wide: 1, by: (each) => -each.since }],
        ], all, { key: (each) => each.name, sorted: 0 })
      : nothing(t('No broker is registered')),
  ];
}

function one(node, data) {
  const { replicas } = node;
  return [
    heading(link(address('nodes'), t('Nodes')), node.name, linkButton(address('settings', '', { node: node.name }), t('Configuration')), linkButton(address('settings', 'figures', { node: node.name }), t('Statistics'))),
    replicas.filter((each) => each.detail).map((each) => note('warn', h('b', {}, each.group), ' ', each.detail)),
    facts([t('State'), state(node)], [t('Host'), node.host], [t('Version'), node.version || none()], [t('Commit'), node.commit || none()], [t('Uptime'), uptime(node)], [t('Disk'), diskUsage(node.disk)], [t('Memory'), optional(node.memory, size)], [t('Connections'), optional(node.connections)]),
    section(t('Replicas'), null, table(t('Replicas'), [
      [t('Replica group'), (each) => each.group, { class: 'name' }],
      [t('Role'), (each) => [role(each), each.learner && each.role === 'follower' ? chip(null, t('learner')) : null]],
      [t('Address'), (each) => each.address, { wide: 1 }],
      [t('Term'), (each) => optional(each.term), { right: true, wide: 2, by: 'term' }],
      [t('Log lag'), (each) => optional(each.behind, size), { right: true, by: 'behind' }],
      [t('Log size'), (each) => optional(each.bytes, size), { right: true, by: 'bytes', total: size(sum(replicas, (each) => each.bytes ?? 0)) }],
      [t('Oldest message'), (each) => ago(each.oldest), { right: true, wide: 2, by: 'oldest' }],
      [t('Writes/s'), (each) => rate(each.in), { right: true, wide: 1, by: 'in', total: rate(sum(replicas, (each) => each.in)) }],
      [t('Reads/s'), (each) => rate(each.out), { right: true, wide: 1, by: 'out', total: rate(sum(replicas, (each) => each.out)) }],
    ], replicas, { key: (each) => each.address, sorted: 0 })),
    section(t('Replica groups'), null, replicaGroups(data.groups.filter((group) => replicas.some((each) => each.group === group.name)))),
  ];
}

export const addressesOf = (data, name) => nodes(data).find((each) => each.name === name)?.replicas.map((each) => each.address) ?? [];

export default {
  every: 500,
  title: (at) => at.name || t('Nodes'),
  feed: () => ['cluster', {}],
  command(at, data) {
    const replica = data && nodes(data).find((each) => each.name === at.name)?.replicas[0];
    return replica ? shell('broker show {group}', replica) : shell('broker list');
  },
  view(data, at) {
    const all = nodes(data);
    const found = all.find((each) => each.name === at.name);
    return found ? one(found, data) : [at.name ? note('warn', t('There is no node {name}.', at)) : null, list(all)];
  },
};
