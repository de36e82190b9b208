// The state of the cluster as a list of [level, summary, detail], the worst first.

import { address, link } from './parts.js';
import { count, finding, number, span, t } from './words.js';

function replicaProblems(data) {
  const found = [];
  if (data.unreachable) found.push(['bad', t('No name server is responding'), data.unreachable]);
  else if (!data.groups.length) found.push(['bad', t('No broker is registered'), t('Start brokers with this name server in namesrvAddr.')]);
  const hidden = data.groups.filter((each) => each.hidden);
  if (hidden.length) found.push(['warn', t('The state of {groups} is unknown', { groups: hidden.map((each) => each.name).join(', ') }), hidden[0].replicas.find((each) => each.alive && each.detail)?.detail]);
  for (const group of data.groups.filter((each) => !each.trimq))
    for (const each of group.replicas) if (!each.alive) found.push(['bad', t('{names} is down', { names: `${group.name} (${each.address})` }), each.detail]);
  const outages = new Map(); // one entry for all replica groups with the same nodes down
  for (const group of data.groups.filter((each) => each.trimq && !each.hidden)) {
    const voters = group.replicas.filter((each) => !each.learner);
    const down = voters.filter((each) => !each.alive);
    const names = down.map((each) => each.node || each.address).join(', ');
    if (group.leaderless !== null)
      found.push(['bad', t('{group} has had no leader for {span} and accepts no writes', { group: group.name, span: span(group.leaderless) }), down.length ? t('Down: {names}', { names }) : t('An election is in progress.')]);
    else if (down.length) {
      const last = voters.length - down.length - Math.floor(voters.length / 2) < 2;
      const key = `${names} ${last}`;
      const all = outages.get(key) ?? { names, several: down.length > 1, last, groups: [], gone: 0 };
      outages.set(key, { ...all, groups: [...all.groups, group.name], gone: Math.max(all.gone, ...down.map((each) => each.gone ?? 0)) });
    }
    for (const each of group.replicas) if (each.alive && each.detail) found.push(['warn', t('{node} of {group} is unhealthy', { node: each.node, group: group.name }), each.detail]);
  }
  for (const { names, several, last, groups, gone } of outages.values())
    found.push(['warn', last ? t(several ? '{names} are down: the next failure stops writes' : '{names} is down: the next failure stops writes', { names }) : t(several ? '{names} are down' : '{names} is down', { names }), `${gone ? t('No response for {span}.', { span: span(gone) }) : t('No response since the console started.')} ${t('Affects {groups}.', { groups: groups.join(', ') })}`]);
  return found.sort((a, b) => (b[0] === 'bad') - (a[0] === 'bad'));
}

function redundancy(data) {
  const native = data.groups.filter((each) => each.trimq);
  if (!native.length) return t('These are not trimq brokers, so they report no replicas or elections.');
  const least = Math.min(...native.map((group) => group.replicas.filter((each) => !each.learner).length));
  if (least < 3) return least === 1 ? t('Messages are not replicated: suitable for development.') : t('Each message has two copies.');
  if (native.some((each) => each.strategy !== 'raft')) return t('If a master fails, an operator has to promote a slave.');
  const spare = Math.ceil(least / 2) - 1;
  return spare === 1 ? t('Each replica group tolerates one failure.') : t('Each replica group tolerates {n} failures.', { n: number(spare) });
}

// The page that corresponds to the command in a finding's advice, if there is one.
export function findingLink({ next }) {
  const [, noun, name] = /trimq (group|dlq|topic) (?:show|members) '?([\w%|-]+)/.exec(next) ?? [];
  return noun ? link(address({ group: 'groups', dlq: 'dead', topic: 'topics' }[noun], name), t('View')) : null;
}

// `health` is the last reading of that feed: undefined before the first one, null if it failed or is out of date.
export function status(cluster, health) {
  const found = replicaProblems(cluster);
  if (found.length) return found;
  if (health === undefined) return [['soft', t('Checking health…'), redundancy(cluster)]];
  if (health === null) return [['warn', t('Health is unknown'), redundancy(cluster)]];
  if (!health.findings.length) return [['good', t('Healthy'), redundancy(cluster)]];
  return health.findings.map((each) => ['warn', finding(each.what), [finding(each.seen), ' ', findingLink(each)]]);
}

export const findingCount = (health) => count(health.findings.length, 'finding');
