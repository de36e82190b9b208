// The start page: health, traffic, what needs attention, and the replica groups.

import { charts, historyFeed } from './chart.js';
import { h } from './dom.js';
import { address, button, chip, consumeLine, largest, link, linkButton, measure, note, placeholder, section, shell, sum } from './parts.js';
import { replicaGroups } from './replicas.js';
import { sendDialog } from './send.js';
import { findingCount, status } from './status.js';
import { count, number, rate, t } from './words.js';

// The largest rows of another page, then the rest as one row, so that they add up to the total.
function glance(page, title, data, field, empty, show = number, level = '') {
  if (!data) return h('section.card.glance', { key: page }, h('h2', {}, title), data === null ? h('p.warn', {}, t('Some data could not be read.')) : h('p.soft', {}, t('Loading…')));
  const total = data.totals[field];
  const rows = data.rows.filter((each) => each[field]).slice(0, 3);
  const rest = total - sum(rows, (each) => each[field]);
  const bar = (value) => measure(value, largest(rows, (each) => each[field]) + Math.max(0, rest), show(value), level);
  const complete = !Object.keys(data.silent).length;
  return h('section.card.glance', { key: page },
    h('header', {}, h('h2', {}, link(address(page, '', { sort: `-${field}` }), title)), complete && rows.length ? h('b', {}, show(total)) : null),
    !complete ? h('p.warn', {}, t('Some data could not be read.'))
      : rows.length ? [rows.map((each) => h('p', { key: each.name }, link(address(page, each.name), each.name), bar(each[field]))), rest > 0.04 ? h('p.soft', { key: ' ' }, t('others'), bar(rest)) : null]
      : h('p.soft', {}, total === null ? t('Measuring…') : empty));
}

const glances = ({ topics, groups, dead }) =>
  h('div.glances', {},
    glance('topics', t('Produced/s by topic'), topics, 'produced', t('No traffic.'), rate),
    glance('groups', t('Lag by consumer group'), groups, 'lag', t('No lag.'), number, 'warn'),
    glance('dead', t('Open dead letters'), dead, 'open', t('None.'), number, 'bad'));

// The first-steps guide replaces those cards if there is no consumer group, and stays until the user leaves the page.
let guiding = false;
window.addEventListener('hashchange', () => (guiding = false));

function firstSteps({ topics, groups }) {
  guiding ||= groups?.total === 0 && !Object.keys(groups.silent).length;
  if (!guiding || !topics) return null;
  const topic = topics.rows.find((each) => each.messages)?.name;
  return h('ol.glances.steps', { 'aria-label': t('First steps') },
    h('li.card', { class: topic ? 'done' : null }, h('h2', {}, t('Send')), h('p', {}, t('The topic is created if it does not exist.')), button(t('Send a message'), () => sendDialog(), { class: topic ? null : 'main' })),
    h('li.card', { class: groups?.total ? 'done' : null }, h('h2', {}, t('Consume')), topic ? consumeLine(topic) : h('p', {}, t('The command appears here after the first message.'))),
    h('li.card', {}, h('h2', {}, t('Track it')), h('p', {}, t('Each message has a page that lists its consumers.')), topic ? linkButton(address('messages', '', { topic }), t('Messages')) : null));
}

export default {
  every: 500,
  title: () => t('Cluster'),
  feed: () => ['cluster', {}],
  beside: (at) => ({ topics: ['topics', { sort: '-produced' }], groups: ['groups', {}], dead: ['dead', {}], history: historyFeed(at, 'cluster') }),
  command: () => shell('broker list'),
  view(data, at, beside) {
    const [[level, summary, detail], ...more] = beside.stale ? [['warn', t('The cluster’s state is unknown'), t('This is the last known state.')]] : status(data, beside.health);
    const notes = more.slice(0, 2).map((each) => note(each[0], h('b', {}, each[1]), ' · ', each[2]));
    if (data.groups.some((each) => each.hidden)) return [h('h1', { class: level }, summary), notes, placeholder(detail, button(t('Send a message'), () => sendDialog()))];
    const replicas = data.groups.flatMap((each) => each.replicas);
    const { topics, groups, health, traffic } = beside;
    return [
      h('div.card.overall', { 'data-level': level },
        h('div', {}, h('h1', { class: level }, summary), h('p', {}, detail), notes),
        h('p', {},
          health?.findings.length ? link(address('health'), chip('warn', findingCount(health))) : null,
          chip(null, t('{n} of {total} replicas up', { n: replicas.filter((each) => each.alive).length, total: replicas.length })),
          topics ? chip(null, count(topics.total, 'topic')) : null,
          groups ? chip(null, count(groups.total, 'consumer group')) : null)),
      data.groups.length
        ? [firstSteps(beside) ?? glances(beside), charts(at, beside.history, traffic ?? { produced: null, consumed: null, lag: null }), section(t('Replica groups'), null, replicaGroups(data.groups))]
        : placeholder(t('No replica group is known yet.'), h('p', {}, h('code', {}, 'trimq standalone'), ' ', t('starts one on this machine.'))),
    ];
  },
};
