// The frame around all pages: the address says which one is shown, a feed says what is in it.

import { draw, h } from './dom.js';
import { line, logIn, logOut, open, watch } from './live.js';
import { close, dialog, dialogs, field, go, input, link, note, reading, shell, silent, toast } from './parts.js';
import { language, other, otherName, rate, span, speak, t } from './words.js';
import cluster, { verdict } from './cluster.js';
import topics from './topics.js';
import groups from './groups.js';
import messages from './messages.js';
import waiting from './waiting.js';
import dead from './dead.js';
import health from './health.js';
import settings from './settings.js';
import accounts from './accounts.js';
import search from './search.js';

const PAGES = { cluster, topics, groups, messages, waiting, dead, health, accounts, settings };
const HIDDEN = { search };
const ICONS = {
  cluster: 'M6 1.5h4v4H6zM1.5 10.5h4v4h-4zM10.5 10.5h4v4h-4zM6.5 5.5l-3 5M9.5 5.5l3 5M5.5 12.5h5',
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
const THEMES = ['', 'light', 'dark'];

let at = { page: 'cluster', name: '', all: {} };
let shown = { data: null, error: '', heard: 0 };
let pulse = null;
let beside = {}; // readings of the further feeds that a page names
let leaves = [];

function read() {
  const [path, query] = location.hash.replace(/^#\/?/, '').split('?');
  const [page, name = ''] = path.split('/');
  return { page: Object.hasOwn({ ...PAGES, ...HIDDEN }, page) ? page : 'cluster', name: new URLSearchParams(`name=${name}`).get('name'), all: Object.fromEntries(new URLSearchParams(query)) };
}

const page = () => PAGES[at.page] ?? HIDDEN[at.page];

function turn() {
  const before = at;
  at = read();
  if (dialogs.now) close();
  leaves.forEach((leave) => leave());
  const feed = page().feed(at);
  const same = before.page === at.page && before.name === at.name && feed[0] === shown.feed;
  shown = same ? { ...shown, old: true } : { data: null, error: '', heard: 0, feed: feed[0] };
  beside = {};
  leaves = [
    watch(...feed, ({ data, error = '' }) => {
      shown = error && !shown.old ? { ...shown, error } : { data, error, heard: Date.now(), feed: feed[0] };
      if (feed[0] === 'cluster') pulse = data;
      paintSoon();
    }),
    ...(page().beside ?? []).map((name) =>
      watch(name, {}, ({ data }) => {
        beside[name] = data;
        paintSoon();
      })),
  ];
  paint();
  if (!same) {
    window.scrollTo(0, 0);
    document.title = `${page().title(at)} · trimq`;
  }
}

// A page names a command of `trimq admin`, or with ! one of `trimq`.
function command() {
  const [name, ...rest] = page().command(at);
  const since = Math.floor((Date.now() - shown.heard) / 1000);
  return h('footer.terminal', { key: 'terminal' },
    h('span.soft', {}, t('In a terminal')),
    shell(...(name.startsWith('!') ? [name.slice(1)] : ['admin', name]), ...rest),
    shown.data ? h('small', {}, since ? t('read {span} ago', { span: span(1000 * since) }) : t('read just now')) : null);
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
  const said = pulse && verdict(pulse);
  const look = { '': t('Colours: as the system'), light: t('Colours: light'), dark: t('Colours: dark') }[theme()];
  return h('header.top', {},
    h('a.skip', { href: '#content', onclick: (event) => { event.preventDefault(); document.getElementById('content').focus(); } }, t('To the content')),
    h('a.brand', { href: '#/cluster' }, h('img', { src: 'icon.svg', alt: '', width: 22, height: 22 }), 'trimq'),
    h('div.state', { role: 'status' }, line.state === 'lost' ? h('span.bad', {}, t('no connection to the console')) : ['login', 'refused'].includes(line.state) ? null : said ? link('#/cluster', h(`span.dot.${said[0][0]}`, {}), said[0][1]) : t('connecting …')),
    pulse && !pulse.groups.some((each) => each.hidden) ? h('div.rates', { title: t('messages a second, sent and received') }, h('span.in', {}, rate(pulse.in)), h('small', {}, ` ${t('in/s')} `), h('span.out', {}, rate(pulse.out)), h('small', {}, ` ${t('out/s')}`)) : null,
    h('form.search', { role: 'search', 'aria-label': t('Search'), onsubmit: (event) => { event.preventDefault(); const text = new FormData(event.currentTarget).get('text').trim(); if (text) go('search', '', { q: text }); } },
      h('input', { type: 'search', name: 'text', id: 'search', 'aria-label': t('Search for a topic, a group or a message id'), placeholder: t('Topic, group, message id  /') })),
    h('div.switches', {},
      h('button', { type: 'button', onclick: () => speak(other), lang: other }, otherName),
      h('button.theme', { type: 'button', onclick: nextTheme, title: look, 'aria-label': look }, { '': '◐', light: '○', dark: '●' }[theme()]),
      line.hello?.login && line.state === 'open' ? h('button', { type: 'button', onclick: logOut }, t('Log out')) : null));
}

const navigation = () => h('nav', { 'aria-label': t('Pages') }, Object.entries(PAGES).map(([name, each]) => h('a', { href: `#/${name}`, 'aria-current': name === at.page ? 'page' : null }, h('svg', { viewBox: '0 0 16 16', 'aria-hidden': 'true' }, h('path', { d: ICONS[name] })), each.title({}))));

const overdue = () => shown.heard > 0 && Date.now() - shown.heard >= LATE * (page().every ?? 5000) + 2000;
const age = () => (overdue() ? note('warn', t('These figures are {span} old: nothing newer has come.', { span: span(Date.now() - shown.heard) })) : null);

function content() {
  if (line.state === 'refused')
    return [h('h1', {}, t('This console serves its own machine only')), h('p', {}, t('The cluster has no accounts, so whoever may look may also delete. Open the page on the machine where it runs, or make accounts:')), h('p', {}, h('code', {}, 'trimq account add root --admin'))];
  if (line.state === 'login') return login();
  if (line.state === 'lost' && !shown.data)
    return [h('h1', {}, t('The console does not answer')), h('p', {}, t('It has ended, or it does not serve pages of {origin}: then start it with --origin {origin}. This page tries again every second.', { origin: location.origin }))];
  const all = (fits) => pulse?.groups.length > 0 && pulse.groups.every(fits);
  const stale = Boolean(shown.error) || line.state === 'lost' || overdue();
  reading.partial = Object.keys(shown.data?.silent ?? {}).length > 0;
  return [
    shown.error && !shown.data ? [h('h1', {}, page().title(at)), page().form?.(at)] : null,
    shown.error ? note('bad', shown.error) : null,
    age(),
    shown.data?.unable ? null : silent(shown.data?.silent),
    shown.data ? page().view(shown.data, at, { ...beside, foreign: all((each) => !each.ours), stale }) : shown.error ? null : h('p.soft.patience', {}, t('Reading …')),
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
    h('p', {}, t('With an account of the cluster: it decides what you may see and do.')),
    field(t('User'), input('user', { required: true, autocomplete: 'username' })),
    field(t('Secret'), input('secret', { required: true, type: 'password', autocomplete: 'current-password' })),
    refused ? h('p.note.bad', { role: 'alert' }, refused) : null,
    h('button.main', { type: 'submit' }, t('Log in')));
}

function paint() {
  const told = toast.until > Date.now();
  draw(document.body,
    top(),
    navigation(),
    h('main', { id: 'content', key: `${at.page}/${at.name}`, tabindex: -1, class: shown.old ? 'old' : null }, content()),
    line.state === 'open' ? command() : null,
    h('div.toast', { key: 'toast', role: 'status', class: told ? 'told' : null }, told ? [toast.text, toast.link ? [' ', link(toast.link.to, toast.link.text)] : null] : null),
    dialog());
  const asked = document.querySelector('dialog');
  if (asked && !asked.open) asked.showModal();
}

// Readings come in bursts during an election: a slow browser draws the newest only, a hidden one none.
let frame = 0;
function paintSoon() {
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    paint();
  });
}

dialogs.redraw = paint;
line.told = paint;
document.addEventListener('keydown', (event) => {
  if (event.key === '/' && !/^(INPUT|TEXTAREA|SELECT)$/.test(document.activeElement.tagName) && !dialogs.now) {
    event.preventDefault();
    document.getElementById('search').focus();
  }
});
window.addEventListener('hashchange', turn);
setInterval(paintSoon, 1000);
watch('pulse', {}, ({ data }) => {
  pulse = data;
  paintSoon();
});
document.documentElement.dataset.language = language;
turn();
open();
