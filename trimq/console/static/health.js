// What is wrong, how one sees it, and what to do next: what `trimq doctor` says. And a drill, round by round.

import { h } from './dom.js';
import { button, facts, field, input, measure, note, run, section, table } from './parts.js';
import { count, finding, number, span, t } from './words.js';

const FAULTS = {
  kill: () => t('is killed'),
  pause: () => t('freezes'),
  restart: () => t('is killed with all others'),
  partition: () => t('is cut off'),
  'disk-full': () => t('has a full disk'),
  'disk-error': () => t('has a failing disk'),
};

function report({ state, planned, rounds, verdict, last_words: said }) {
  const longest = Math.max(...rounds.map((each) => each[2]));
  const wrong = (name, n) => [name, h('span', { class: n ? 'bad' : 'good' }, number(n))];
  return [
    h('div', { role: 'status' }, {
      running: () => [h('p', {}, rounds.length < planned ? t('Round {n} of {total} …', { n: rounds.length + 1, total: planned }) : t('Reading every message back from every node …')), h('progress', { max: planned + 1, value: rounds.length + 0.2, 'aria-label': t('Rounds') })],
      held: () => h('p.lead.good', {}, t('It held: nothing was lost, doubled or reordered.')),
      violated: () => note('bad', t('It did not hold.'), ' ', verdict.examples.join('; ')),
      invalid: () => note('warn', t('This drill proves nothing: {reason}', { reason: verdict?.invalid || said })),
      stopped: () => h('p.soft', {}, t('The drill was stopped.')),
    }[state]()),
    verdict ? facts([t('acknowledged'), number(verdict.acked)], wrong(t('lost'), verdict.lost), wrong(t('doubled'), verdict.duplicates), wrong(t('reordered'), verdict.reordered)) : null,
    rounds.length ? table(t('Rounds'), [
      [t('round'), (each) => number(rounds.indexOf(each) + 1)],
      [t('hit'), ([node, group]) => `${node} (${group})`],
      [t('next acknowledgement after'), (each) => measure(each[2], longest, span(each[2])), { right: true }],
    ], rounds) : null,
  ];
}

function drill(last) {
  const running = last?.state === 'running';
  const start = (event) => {
    event.preventDefault();
    run('drill', Object.fromEntries(new FormData(event.currentTarget)), t('The drill starts its cluster.'));
  };
  return section(t('Would it hold?'), null,
    h('form.card.drill', { onsubmit: start },
      h('p', {}, t('A drill starts three trimq nodes of its own on the console’s machine, breaks their leaders under load, and counts what was lost. It leaves your cluster alone.')),
      field(t('The leader'), h('select', { name: 'fault', disabled: running }, Object.entries(FAULTS).map(([value, text]) => h('option', { value, selected: value === last?.fault }, text())))),
      field(t('Rounds'), input('rounds', { type: 'number', min: 1, max: 20, value: last?.planned ?? 3, disabled: running })),
      running ? button(t('Stop'), () => run('stop_drill', {}, t('The drill ends its cluster.'))) : h('button.main', { type: 'submit' }, t('Start a drill'))),
    last ? report(last) : null);
}

function heading(findings, stale) {
  const faults = findings.filter((each) => each.state !== 'unknown').length;
  if (stale || (findings.length && !faults)) return h('h1.warn', {}, t('Health is unknown'));
  return faults ? h('h1.bad', {}, t('{things} to look at', { things: count(findings.length, 'thing') })) : h('h1.good', {}, t('Nothing is wrong'));
}

const doctor = (findings, stale) => [
  heading(findings, stale),
  findings.length
    ? h('ol.findings', {}, findings.map((each) => h('li.card', { 'data-state': each.state }, h('h2', {}, finding(each.what)), h('p', {}, finding(each.seen)), h('p', {}, h('span.soft', {}, t('Next:'), ' '), h('code', {}, finding(each.next))))))
    : stale ? null : h('p', {}, t('Name servers, replicas, leaders and consumer groups were looked at, and are again every 15 seconds.')),
];

export default {
  every: 15000,
  title: () => t('Health'),
  feed: () => ['health', {}],
  beside: ['drill'],
  command: () => ['!doctor'],
  view: ({ findings }, at, beside) => [
    doctor(findings, beside.stale),
    drill(beside.drill),
  ],
};
