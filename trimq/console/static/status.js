// The doctor's findings as a list of [level, summary, detail], the worst first. The console has no rules of its own.

import { address, link } from './parts.js';
import { count, finding, number, t } from './words.js';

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
  if (health === null) return [['warn', t('Health is unknown'), t('The last check failed or is out of date.')]];
  // A clean result says nothing about what has happened to the replicas since its check began.
  if (!health || (!health.findings.length && health.changes < cluster.changes)) return [['soft', t('Checking health…'), '']];
  if (!health.findings.length) return [['good', t('Healthy'), redundancy(cluster)]];
  return health.findings
    .map((each) => [each.state === 'unknown' ? 'warn' : 'bad', finding(each.what), [finding(each.seen), ' ', findingLink(each)]])
    .sort((a, b) => (b[0] === 'bad') - (a[0] === 'bad'));
}

export const findingCount = (health) => count(health.findings.length, 'finding');
