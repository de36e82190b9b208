// Small components that several pages share.

import { h } from './dom.js';
import { line } from './live.js';
import { fullTime, number, rate, span, t, time } from './words.js';

// Set by main.js. `partial` means that some data is missing, so an empty list or a lag of 0 is not reliable.
export const frame = { redraw: () => {}, partial: false };

// A URL holds a page's whole state: #/page/name?argument=value
export function address(page, name = '', all = {}) {
  const kept = Object.entries(all).filter(([, value]) => value !== '' && value !== undefined && value !== null && value !== false);
  const query = new URLSearchParams(kept.map(([key, value]) => [key, String(value)])).toString();
  return `#/${page}${name ? `/${encodeURIComponent(name)}` : ''}${query ? `?${query}` : ''}`;
}

export const changed = (at, more) => address(at.page, at.name, { ...at.all, ...more });
export const go = (...to) => (location.hash = address(...to));
export const link = (to, ...kids) => h('a', { href: to }, ...kids);
export const linkButton = (to, text) => h('a.button', { href: to }, text);
export const topicLink = (name) => link(address('topics', name), name);
export const groupLink = (name) => link(address('groups', name), name);
export const someLinks = (names, to) => [names.slice(0, 2).map((name, i) => [i ? ', ' : null, to(name)]), names.length > 2 ? ` +${number(names.length - 2)}` : null];

export const none = () => h('span.soft', {}, '–');
export const optional = (value, show = number) => (value === null || value === undefined ? none() : show(value));
export const perSecond = (value) => optional(value, rate);
export const unknown = () => h('span.warn', {}, t('unknown'));
export const atLeast = (value, show = number) => (!frame.partial ? show(value) : value ? `≥ ${show(value)}` : unknown());
export const sum = (rows, of) => rows.reduce((total, each) => total + of(each), 0);
export const largest = (rows, of) => rows.reduce((most, each) => Math.max(most, of(each)), 0);

const timeProps = (ms) => ({ title: fullTime(ms), datetime: new Date(ms).toISOString() });
export const moment = (ms, options) => (ms ? h('time', timeProps(ms), time(ms, options)) : none());
export function ago(ms) {
  if (!ms) return none();
  const passed = 1000 * Math.floor((Date.now() - ms) / 1000);
  return h('time', timeProps(ms), passed > 0 ? t('{span} ago', { span: span(passed) }) : t('now'));
}

// Convert between milliseconds and the value of a datetime-local input.
export const local = (ms) => (ms ? new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19) : '');
export const unlocal = (text) => (text ? new Date(text).getTime() : '');

export const placeholder = (text, ...more) => h('div.nothing', {}, h('p', {}, text), ...more);
export const nothing = (...all) => (frame.partial ? placeholder(t('Unknown: nothing was found, but some data could not be read.')) : placeholder(...all));
export const note = (level, ...kids) => h(`p.note.${level}`, {}, ...kids);
export const chip = (level, text, title) => h('span.chip', { class: level, title }, text);
export const button = (text, onclick, more = {}) => h('button', { type: 'button', onclick, ...more }, text);
export const unable = (text, reason) => h('span.unable', {}, reason ? h('small', {}, reason) : null, button(text, null, { disabled: true }));
export const section = (title, aside, ...kids) => h('section', {}, h('header', {}, h('h2', {}, title), aside), ...kids);
export const heading = (kind, title, ...actions) => h('div.bar', {}, h('div.title', {}, kind, h('h1', {}, title)), ...actions);
export const facts = (...pairs) => h('dl.facts', {}, pairs.filter(Boolean).map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));
export const tabs = (at, ...all) => h('div.tabs', {}, all.map(([name, text]) => h('a', { href: address(at.page, name), 'aria-current': name === at.name ? 'page' : null }, text)));

// A value with a bar that compares it with the largest of its column.
export const measure = (value, most, text = number(value), level = '') => h('span.measure', {}, h('span', {}, text), h('i', { class: level, style: { '--share': `${value ? Math.max(3, (100 * value) / most) : 0}%` } }));

export const field = (label, control, hint) => h('label.field', {}, h('span', {}, label), control, hint ? h('small', {}, hint) : null);
export const input = (name, props = {}) => h('input', { name, autocomplete: 'off', spellcheck: 'false', ...props });
export const check = (name, label) => h('label.check', {}, h('input', { type: 'checkbox', name, value: 'yes' }), label);
export const select = (name, options, chosen) => h('select', { name }, options.map(([value, text = value]) => h('option', { value, selected: value === chosen }, text)));

// A filter by text and checkboxes, kept in the URL.
export function filter(label, at, ...boxes) {
  const change = (event) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget.closest('form'));
    location.hash = changed(at, { page: '', ...Object.fromEntries(['q', ...boxes.map((each) => each.name)].map((name) => [name, form.get(name) ?? ''])) });
  };
  return h('form.filter', { role: 'search', 'aria-label': label, onsubmit: change },
    h('input', { type: 'search', name: 'q', value: at.all.q ?? '', placeholder: label, 'aria-label': label, onchange: change }),
    boxes.map((each) => h('label.check', {}, h('input', { type: 'checkbox', name: each.name, value: 'yes', checked: Boolean(at.all[each.name]), onchange: change }), each.label)));
}

// A short confirmation at the edge of the page.
export const toast = { text: '', link: null, until: 0 };
export function notify(text, to = null) {
  Object.assign(toast, { text, link: to, until: Date.now() + 8000 });
  frame.redraw();
}

// Browsers offer the clipboard only on localhost and with TLS; elsewhere the text is selected.
export function copyable(text) {
  const copy = (event) => {
    getSelection().selectAllChildren(event.currentTarget.previousSibling);
    navigator.clipboard?.writeText(text).then(() => notify(t('Copied')), () => {});
  };
  return h('div.copyable', {}, h('code', {}, text), button(t('Copy'), copy));
}

// A command line for this cluster. The template is a literal, so that a test can parse it.
export function shell(template, values = {}) {
  const quoted = (text) => (/^[\w.:@%+=,/-]+$/.test(text) ? text : `'${text.replace(/'/g, "'\\''")}'`);
  const words = template.split(' ').map((word, i, all) => {
    const name = /^\{(\w+)\}$/.exec(word)?.[1];
    return name ? { text: String(values[name]), positional: !all[i - 1].startsWith('-') } : { text: word };
  });
  const { namesrv } = line.hello;
  if (namesrv !== '127.0.0.1:9876') words.push({ text: '-n' }, { text: namesrv });
  const positional = words.filter((each) => each.positional);
  const ordered = positional.some((each) => each.text.startsWith('-')) ? [...words.filter((each) => !each.positional), { text: '--' }, ...positional] : words;
  return copyable(['trimq', ...ordered.map((each) => quoted(each.text))].join(' '));
}

export const consumeLine = (topic) => shell('consume {topic} --group demo --from first', { topic });

export function download(name, text) {
  const file = URL.createObjectURL(new Blob([text], { type: 'application/json' }));
  Object.assign(document.createElement('a'), { href: file, download: name }).click();
  URL.revokeObjectURL(file);
}
