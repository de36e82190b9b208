// The findings of `trimq doctor`, and fault drills.

import { run } from './dialog.js';
import { h } from './dom.js';
import { button, facts, field, input, largest, measure, note, section, shell } from './parts.js';
import { findingCount, findingLink } from './status.js';
import { table } from './table.js';
import { finding, number, span, t } from './words.js';

const FAULTS = {
  kill: () => t('Kill the leader'),
  pause: () => t('Freeze the leader'),
  restart: () => t('Kill all nodes'),
  partition: () => t('Partition the leader'),
  'disk-full': () => t('Fill the leader’s disk'),
  'disk-error': () => t('Fail the leader’s disk'),
};

function report({ state, planned, rounds, result, last_words: output }) {
  const longest = largest(rounds, (each) => each[2]);
  const wrong = (name, n) => [name, h('span', { class: n ? 'bad' : 'good' }, number(n))];
  return [
    h('div', { role: 'status' }, {
      running: () => [h('p', {}, rounds.length < planned ? t('Round {n} of {total}…', { n: rounds.length + 1, total: planned }) : t('Verifying every message on every node…')), h('progress', { max: planned + 1, value: rounds.length + 0.2, 'aria-label': t('Rounds') })],
      held: () => h('p.lead.good', {}, t('Passed: no message was lost, duplicated or reordered.')),
      violated: () => note('bad', t('The drill failed.'), ' ', result.examples.join('; ')),
      invalid: () => note('warn', t('The drill is inconclusive: {reason}', { reason: result?.invalid || output })),
      stopped: () => h('p.soft', {}, t('The drill was stopped.')),
    }[state]()),
    result ? facts([t('Acknowledged'), number(result.acked)], wrong(t('Lost'), result.lost), wrong(t('Duplicated'), result.duplicates), wrong(t('Reordered'), result.reordered)) : null,
    rounds.length ? table(t('Rounds'), [
      [t('Round'), (each) => number(rounds.indexOf(each) + 1)],
      [t('Node'), ([node, group]) => `${node} (${group})`],
      [t('Recovery time'), (each) => measure(each[2], longest, span(each[2])), { right: true, by: (each) => each[2] }],
    ], rounds) : null,
  ];
}

function drill(last) {
  const running = last?.state === 'running';
  const start = (event) => {
    event.preventDefault();
    run('drill', Object.fromEntries(new FormData(event.currentTarget)), t('Starting the drill’s cluster.'));
  };
  return section(t('Fault drill'), null,
    h('form.card.drill', { onsubmit: start },
      h('p', {}, t('A drill starts three separate nodes on the console’s machine, injects faults under load, and checks for lost messages. It does not touch your cluster.')),
      field(t('Fault'), h('select', { name: 'fault', disabled: running }, Object.entries(FAULTS).map(([value, text]) => h('option', { value, selected: value === last?.fault }, text())))),
      field(t('Rounds'), input('rounds', { type: 'number', min: 1, max: 20, value: last?.planned ?? 3, disabled: running })),
      running ? button(t('Stop'), () => run('stop_drill', {}, t('Stopping the drill’s cluster.'))) : h('button.main', { type: 'submit' }, t('Start a drill'))),
    last ? report(last) : null);
}

function summary(health, stale) {
  const { findings } = health;
  const faults = findings.filter((each) => each.state !== 'unknown').length;
  if (stale || (findings.length && !faults)) return h('h1.warn', {}, t('Health is unknown'));
  return faults ? h('h1.bad', {}, findingCount(health)) : h('h1.good', {}, t('Healthy'));
}

export default {
  every: 15000,
  title: () => t('Health'),
  feed: () => ['health', {}],
  beside: () => ({ drill: ['drill', {}] }),
  command: () => shell('doctor'),
  view: (health, at, beside) => [
    summary(health, beside.stale),
    h('p.soft', {}, t('These are the findings of trimq doctor. It runs every 15 seconds, and whenever a replica changes.')),
    health.findings.length ? h('ol.findings', {}, health.findings.map((each) => h('li.card', { 'data-state': each.state }, h('h2', {}, finding(each.what)), h('p', {}, finding(each.seen), ' ', findingLink(each)), h('p', {}, h('span.soft', {}, t('Next step:'), ' '), h('code', {}, finding(each.next)))))) : null,
    drill(beside.drill),
  ],
};
