// The layout and router. The URL selects a page, and the page lists the feeds that it needs.

import { dialog, dialogs } from './dialog.js';
import { draw, h } from './dom.js';
import { line, logIn, logOut, open, watch } from './live.js';
import { chip, field, frame, go, heading, input, link, note, toast } from './parts.js';
import { findingCount, status } from './status.js';
import { resetTables } from './table.js';
import { language, number, other, otherName, rate, span, setLanguage, t } from './words.js';
import cluster from './cluster.js';
import nodes from './nodes.js';
import jobs from './jobs.js';
import topics from './topics.js';
import groups from './groups.js';
import messages from './messages.js';
import waiting from './waiting.js';
import dead from './dead.js';
import health from './health.js';
import settings from './settings.js';
import accounts from './accounts.js';
import search from './search.js';

const PAGES = { cluster, jobs, nodes, topics, groups, messages, waiting, dead, health, accounts, settings };
const HIDDEN = { search };
const ICONS = {
  cluster: 'M6 1.5h4v4H6zM1.5 10.5h4v4h-4zM10.5 10.5h4v4h-4zM6.5 5.5l-3 5M9.5 5.5l3 5M5.5 12.5h5',
  jobs: 'M2 4l1.5 1.5L6 3M8.5 4.5H14M2 11l1.5 1.5L6 10M8.5 11.5H14',
  nodes: 'M2 2h12v5H2zM2 9h12v5H2zM4.5 4.5h.5M4.5 11.5h.5',
  topics: 'M2 3.5h12M2 8h8M2 12.5h12M13 8h1',
  groups: 'M1.5 8h13M5 8l4-5h5.5M5 8l4 5h5.5',
  messages: 'M1.5 3h13v10h-13zM2 4l6 5 6-5',
  waiting: 'M8 1.5a6.5 6.5 0 1 0 .01 0M8 4.5V8l2.5 2',
  dead: 'M1.5 9v5h13V9M5.5 3l5 5M10.5 3l-5 5',
  health: 'M1 8.5h3L6 3l4 10 2-4.5h3',
  accounts: 'M8 1.5a3 3 0 1 0 .01 0M2.5 14.5c0-6 11-6 11 0',
  settings: 'M2 4.5h12M2 11.5h12M5.5 2v5M10.5 9v5',
};
const LATE = 3;
const MAX_AGE_MS = 60_000;
const SILENCE_MS = 10_000; // the console sends a pulse every 3 s
const THEMES = ['', 'light', 'dark'];

let at = { page: 'cluster', name: '', all: {} };
let shown = { data: null, error: '', received: 0 };
const common = {}; // the last readings of the feeds that every page watches: pulse, health and traffic
let beside = {}; // the last readings of the current page's additional feeds
let leaves = [];

function read() {
  const [path, query] = location.hash.replace(/^#\/?/, '').split('?');
  const [page, name = ''] = path.split('/');
  return { page: Object.hasOwn({ ...PAGES, ...HIDDEN }, page) ? page : 'cluster', name: new URLSearchParams(`name=${name}`).get('name'), all: Object.fromEntries(new URLSearchParams(query)) };
}

const page = () => PAGES[at.page] ?? HIDDEN[at.page];

// Store a feed's readings in `readings[name]`: null after an error.
const follow = (readings, name, feed) =>
  watch(...feed, ({ data }) => {
    readings[name] = data ? { ...data, received: Date.now() } : null;
    if (name === 'pulse') expectPulse();
    paintSoon();
  });

function turn() {
  const before = at;
  at = read();
  dialogs.now = null; // close() would draw the new page with the old page's data
  const feed = page().feed(at);
  const same = before.page === at.page && before.name === at.name && feed[0] === shown.feed;
  shown = same ? { ...shown, old: true } : { data: null, error: '', received: 0, feed: feed[0] };
  if (!same) beside = {};
  leaves.forEach((leave) => leave());
  leaves = [
    watch(...feed, ({ data, error = '' }) => {
      shown = error && !shown.old ? { ...shown, error } : { data, error, received: Date.now(), feed: feed[0] };
      if (feed[0] === 'cluster') common.pulse = data;
      paintSoon();
    }),
    ...Object.entries(page().beside?.(at) ?? {}).map(([name, each]) => follow(beside, name, each)),
  ];
  if (!same) {
    resetTables();
    window.scrollTo(0, 0);
  }
  document.title = `${page().title(at)} · trimq`;
  paint();
}

// A reading that is out of date counts as unknown.
const current = (reading) => (reading && Date.now() - reading.received > MAX_AGE_MS ? null : reading);
const checked = () => current(common.health);

// A console that hangs keeps its connection open, but observes nothing.
let silence = 0;
function expectPulse() {
  clearTimeout(silence);
  silence = setTimeout(() => Object.assign(common, { health: null, traffic: null }), SILENCE_MS);
}

function terminal() {
  const command = page().command(at, shown.data);
  const since = Math.floor((Date.now() - shown.received) / 1000);
  return h('footer.terminal', { key: 'terminal' },
    command ? [h('span.soft', {}, t('In a terminal')), command] : null,
    shown.data ? h('small', {}, since ? t('updated {span} ago', { span: span(1000 * since) }) : t('updated just now')) : null);
}

function state() {
  if (line.state === 'lost') return h('span.bad', {}, t('No connection to the console'));
  if (line.state === 'login' || line.state === 'refused') return null;
  if (!common.pulse) return t('Connecting…');
  const [[level, summary]] = status(common.pulse, checked());
  return link('#/health', h(`span.dot.${level}`, {}), checked()?.findings.length ? chip('warn', findingCount(checked())) : null, summary);
}

function rates() {
  const { produced = null, consumed } = current(common.traffic) ?? {};
  if (produced === null || line.state !== 'open') return null;
  return h('div.rates', {}, h('span.in', {}, rate(produced)), h('small', {}, ` ${t('produced/s')} `), h('span.out', {}, rate(consumed)), h('small', {}, ` ${t('consumed/s')}`));
}

function theme() {
  const now = localStorage.getItem('trimq.theme') ?? '';
  document.documentElement.dataset.theme = now;
  return now;
}

function nextTheme() {
  localStorage.setItem('trimq.theme', THEMES[(THEMES.indexOf(theme()) + 1) % THEMES.length]);
  paint();
}

function top() {
  const label = { '': t('Theme: system'), light: t('Theme: light'), dark: t('Theme: dark') }[theme()];
  return h('header.top', {},
    h('a.skip', { href: '#content', onclick: (event) => { event.preventDefault(); document.getElementById('content').focus(); } }, t('Skip to content')),
    h('a.brand', { href: '#/cluster' }, h('img', { src: 'icon.svg', alt: '', width: 22, height: 22 }), 'trimq'),
    h('div.state', { role: 'status' }, state()),
    rates(),
    h('form.search', { role: 'search', 'aria-label': t('Search'), onsubmit: (event) => { event.preventDefault(); const text = new FormData(event.currentTarget).get('text').trim(); if (text) go('search', '', { q: text }); } },
      h('input', { type: 'search', name: 'text', id: 'search', 'aria-label': t('Search for a job, topic, consumer group or message ID'), placeholder: t('Search  /') })),
    h('div.switches', {},
      h('button', { type: 'button', onclick: () => setLanguage(other), lang: other }, otherName),
      h('button.theme', { type: 'button', onclick: nextTheme, title: label, 'aria-label': label }, { '': '◐', light: '○', dark: '●' }[theme()]),
      line.hello?.login && line.state === 'open' ? h('button', { type: 'button', onclick: logOut }, t('Log out')) : null));
}

const navigation = () => h('nav', { 'aria-label': t('Pages') }, Object.entries(PAGES).map(([name, each]) => h('a', { href: `#/${name}`, 'aria-current': name === at.page ? 'page' : null }, h('svg', { viewBox: '0 0 16 16', 'aria-hidden': 'true' }, h('path', { d: ICONS[name] })), each.title({}), name === 'health' && checked()?.findings.length ? h('span.badge', {}, number(checked().findings.length)) : null)));

const overdue = () => shown.received > 0 && Date.now() - shown.received >= LATE * (page().every ?? 5000) + 2000;
const age = () => (overdue() ? note('warn', t('This data is {span} old.', { span: span(Date.now() - shown.received) })) : null);

function content() {
  if (line.state === 'refused')
    return [h('h1', {}, t('This console accepts local browsers only')), h('p', {}, t('The cluster has no accounts, so every user would be an admin. Open the console on its own machine, or create an account:')), h('p', {}, h('code', {}, 'trimq account create root --admin'))];
  if (line.state === 'login') return login();
  if (line.state === 'lost' && !shown.data)
    return [h('h1', {}, t('The console is not responding')), h('p', {}, t('It has stopped, or it does not allow {origin}; in that case start it with --origin {origin}. This page retries every second.', { origin: location.origin }))];
  const apache = common.pulse?.groups.length > 0 && common.pulse.groups.every((each) => !each.trimq);
  const stale = Boolean(shown.error) || line.state === 'lost' || overdue();
  frame.partial = Object.keys(shown.data?.silent ?? {}).length > 0;
  return [
    shown.error && !shown.data ? [heading(null, page().title(at)), page().form?.(at)] : null,
    shown.error ? note('bad', shown.error) : null,
    age(),
    shown.data?.unable ? null : Object.entries(shown.data?.silent ?? {}).map(([name, reason]) => note('warn', t('Data from {name} is missing: {reason}', { name, reason }))),
    shown.data ? page().view(shown.data, at, { ...common, ...beside, health: checked(), apache, stale }) : shown.error ? null : h('p.soft.patience', {}, t('Loading…')),
  ];
}

let refused = '';
function login() {
  const submit = async (event) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    try {
      refused = '';
      await logIn(form.get('user'), form.get('secret'));
    } catch (error) {
      refused = error.message;
    }
    paint();
  };
  return h('form.card.login', { onsubmit: submit },
    h('h1', {}, t('Log in')),
    h('p', {}, t('Use an account of the cluster. Its rights apply here.')),
    field(t('User'), input('user', { required: true, autocomplete: 'username' })),
    field(t('Secret'), input('secret', { required: true, type: 'password', autocomplete: 'current-password' })),
    refused ? h('p.note.bad', { role: 'alert' }, refused) : null,
    h('button.main', { type: 'submit' }, t('Log in')));
}

// An error in one part must not stop the drawing, or the header would keep showing an old status.
function guarded(part) {
  try {
    return part();
  } catch (error) {
    console.error(error);
    return note('bad', t('This page cannot be shown: {reason}', { reason: error.message }));
  }
}

function paint() {
  const visible = toast.until > Date.now();
  draw(document.body,
    top(),
    navigation(),
    h('main', { id: 'content', key: `${at.page}/${at.name}`, tabindex: -1, class: shown.old ? 'old' : null }, guarded(content)),
    line.state === 'open' ? guarded(terminal) : null,
    h('div.toast', { key: 'toast', role: 'status', class: visible ? 'visible' : null }, visible ? [toast.text, toast.link ? [' ', link(toast.link.to, toast.link.text)] : null] : null),
    guarded(dialog));
  const modal = document.querySelector('dialog');
  if (modal && !modal.open) modal.showModal();
}

// Readings arrive in bursts during an election. A slow browser draws only the latest, and a hidden tab draws none.
let requested = 0;
function paintSoon() {
  requested ||= requestAnimationFrame(() => {
    requested = 0;
    paint();
  });
}

frame.redraw = paint;
line.onChange = paint;
document.addEventListener('keydown', (event) => {
  if (event.key === '/' && !/^(INPUT|TEXTAREA|SELECT)$/.test(document.activeElement.tagName) && !dialogs.now) {
    event.preventDefault();
    document.getElementById('search').focus();
  }
});
window.addEventListener('hashchange', turn);
setInterval(paintSoon, 1000);
for (const name of ['pulse', 'health', 'traffic']) follow(common, name, [name, {}]);
document.documentElement.dataset.language = language;
turn();
open();
