// What several pages are made of.

import { h } from './dom.js';
import { act, line } from './live.js';
import { fullTime, number, rate, span, t, time } from './words.js';

// Addresses hold a page's whole state: #/page/name?argument=value
export function address(page, name = '', all = {}) {
  const kept = Object.entries(all).filter(([, value]) => value !== '' && value !== undefined && value !== null && value !== false);
  const query = new URLSearchParams(kept.map(([key, value]) => [key, String(value)])).toString();
  return `#/${page}${name ? `/${encodeURIComponent(name)}` : ''}${query ? `?${query}` : ''}`;
}

export const go = (...to) => (location.hash = address(...to));
export const link = (to, ...kids) => h('a', { href: to }, ...kids);
export const topicLink = (name) => link(address('topics', name), name);
export const groupLink = (name) => link(address('groups', name), name);

// A time with the whole date for whoever points at it; and how long ago.
export const moment = (ms, options) => (ms ? h('time', { title: fullTime(ms), datetime: new Date(ms).toISOString() }, time(ms, options)) : h('span.soft', {}, '–'));
export function ago(ms) {
  if (!ms) return h('span.soft', {}, '–');
  const passed = 1000 * Math.floor((Date.now() - ms) / 1000);
  return h('time', { title: fullTime(ms), datetime: new Date(ms).toISOString() }, passed > 0 ? t('{span} ago', { span: span(passed) }) : t('now'));
}

// Columns: [heading, cell(row), {right, wide: 1 or 2 (only on wider screens), class}].
export function table(label, columns, rows, { key, row = () => ({}) } = {}) {
  const dress = ([, , options = {}]) => ({ class: [options.right && 'right', options.wide && `wide${options.wide}`, options.class].filter(Boolean).join(' ') || null });
  return h('div.scroll', {},
    h('table', { 'aria-label': label },
      h('thead', {}, h('tr', {}, columns.map((each) => (each[0] ? h('th', { ...dress(each), scope: 'col' }, each[0]) : h('td', dress(each)))))),
      h('tbody', {}, rows.map((each) => h('tr', { key: key?.(each), ...row(each) }, columns.map((column) => h('td', dress(column), column[1](each))))))));
}

// Set before each paint. If a part of the page's data is missing, an empty list or a lag of 0 proves nothing.
export const reading = { partial: false };
export const unknown = () => h('span.warn', {}, t('unknown'));
export const atLeast = (value) => (!reading.partial ? number(value) : value ? `≥ ${number(value)}` : unknown());

export const placeholder = (text, ...more) => h('div.nothing', {}, h('p', {}, text), ...more);
export const nothing = (...all) => (reading.partial ? placeholder(t('Unknown: nothing was found, but not everything could be read.')) : placeholder(...all));
export const note = (level, ...kids) => h(`p.note.${level}`, {}, ...kids);

// Replica groups or subjects that could not be read: their part of the figures is missing.
export const silent = (all) => Object.entries(all ?? {}).map(([name, reason]) => note('warn', t('{name} is missing here: {reason}', { name, reason })));

export const button = (text, onclick, more = {}) => h('button', { type: 'button', onclick, ...more }, text);

// What cannot be done here: greyed, with the reason beside it.
export const unable = (text, reason) => h('span.unable', {}, reason ? h('small', {}, reason) : null, button(text, null, { disabled: true }));

// A figure with a bar that compares it with the largest of its column.
export const measure = (value, most, text = number(value), level = '') => h('span.measure', {}, h('span', {}, text), h('i', { class: level, style: { '--share': `${value ? Math.max(3, (100 * value) / most) : 0}%` } }));
export const largest = (rows, of) => Math.max(0, ...rows.map(of));

// Browsers have a clipboard for pages of this machine and with TLS; elsewhere the text is selected.
export function copyable(text) {
  const copy = (event) => {
    getSelection().selectAllChildren(event.currentTarget.previousSibling);
    navigator.clipboard?.writeText(text).then(() => say(t('Copied')), () => {});
  };
  return h('div.copyable', {}, h('code', {}, text), button(t('Copy'), copy));
}

// A terminal's line for this cluster: names that a shell would take apart stand in quotes.
export function shell(...words) {
  const quoted = (text) => (/^[\w.:@%+=,/-]+$/.test(text) ? text : `'${text.replace(/'/g, "'\\''")}'`);
  const { namesrv } = line.hello;
  return copyable(['trimq', ...words, ...(namesrv === '127.0.0.1:9876' ? [] : ['-n', namesrv])].map((each) => quoted(String(each))).join(' '));
}

export const consumeLine = (topic) => shell('consume', topic, '--group', 'demo', '--from', 'first');

export function download(name, text) {
  const file = URL.createObjectURL(new Blob([text], { type: 'application/json' }));
  Object.assign(document.createElement('a'), { href: file, download: name }).click();
  URL.revokeObjectURL(file);
}

export const section = (title, aside, ...kids) => h('section', {}, h('header', {}, h('h2', {}, title), aside), ...kids);

export const facts = (...pairs) => h('dl.facts', {}, pairs.filter(Boolean).map(([name, value, title]) => h('div', { title }, h('dt', {}, name), h('dd', {}, value))));

// A word search that goes into the address.
export function filter(label, at, ...more) {
  const change = (event) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget.closest('form'));
    go(at.page, at.name, { ...at.all, ...Object.fromEntries(['q', ...more.map((each) => each.name)].map((name) => [name, form.get(name) ?? ''])) });
  };
  return h('form.filter', { role: 'search', 'aria-label': label, onsubmit: change },
    h('input', { type: 'search', name: 'q', value: at.all.q ?? '', placeholder: label, 'aria-label': label, onchange: change }),
    more.map((each) => h('label.check', {}, h('input', { type: 'checkbox', name: each.name, value: 'yes', checked: Boolean(at.all[each.name]), onchange: change }), each.label)));
}

// Two lines over time; `points` are [milliseconds ago, in, out], the oldest first. The pointer reads values off them.
let pointed = null;
export function traffic(points) {
  const most = Math.max(2, ...points.flatMap(([, a, b]) => [a, b]));
  const top = [1, 2, 3, 4, 6, 8, 10].map((each) => each * 10 ** Math.floor(Math.log10(most))).find((each) => each >= most);
  const oldest = 60_000 * Math.max(1, Math.ceil(points[0][0] / 60_000));
  const x = ([age]) => (100 * (1 - age / oldest)).toFixed(2);
  const path = (at) => points.map((each, i) => `${i ? 'L' : 'M'}${x(each)} ${(100 - (100 * each[at]) / top).toFixed(2)}`).join('');
  const near = pointed === null ? null : points.reduce((a, b) => (Math.abs(x(b) - pointed) < Math.abs(x(a) - pointed) ? b : a));
  const [age, came, went] = near ?? points.at(-1);
  const point = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    pointed = event.type === 'pointerleave' ? null : (100 * (event.clientX - left)) / width;
    dialogs.redraw();
  };
  return h('figure.traffic', {},
    h('figcaption', {},
      h('span.in', {}, h('b', {}, rate(came)), ` ${t('in/s')}`),
      h('span.out', {}, h('b', {}, rate(went)), ` ${t('out/s')}`),
      h('small', {}, near ? time(Date.now() - age) : t('messages a second'))),
    h('svg', { viewBox: '0 0 100 100', role: 'img', preserveAspectRatio: 'none', onpointermove: point, onpointerleave: point, 'aria-label': t('Messages a second: {in} in, {out} out; {most} at most within {span}', { in: rate(came), out: rate(went), most: rate(most), span: span(oldest) }) },
      h('path.grid', { d: `M0 0H100M0 50H100M0 100H100${near ? `M${x(near)} 0V100` : ''}` }),
      h('path.area', { d: `${path(1)}V100H${x(points[0])}` }),
      h('path.out', { d: path(2) }),
      h('path.in', { d: path(1) })),
    h('div.axis', {}, [top, top / 2, 0].map((each) => h('small', {}, rate(each)))),
    h('div.scale', {}, h('span', {}, t('{span} ago', { span: span(oldest) })), h('span', {}, t('now'))));
}

// Dialogs: `ask({title, body(now), button, run(form, now)})` shows one until `run` has succeeded.
export const dialogs = { now: null, redraw: () => {} };

export function ask(what) {
  dialogs.now = { state: {}, busy: false, error: '', ...what };
  dialogs.now.redraw = () => dialogs.redraw();
  dialogs.now.look?.(dialogs.now);
  dialogs.redraw();
}

export function close() {
  dialogs.now = null;
  dialogs.redraw();
}

export function dialog() {
  const now = dialogs.now;
  if (!now) return null;
  const submit = async (event) => {
    event.preventDefault();
    const form = Object.fromEntries(new FormData(event.currentTarget));
    Object.assign(now, { busy: true, error: '' });
    dialogs.redraw();
    try {
      const done = await now.run(form, now);
      if (dialogs.now === now && done !== false) close();
    } catch (error) {
      now.error = error.message;
    }
    now.busy = false;
    dialogs.redraw();
  };
  return h('dialog', { key: now, 'aria-labelledby': 'asked', oncancel: close, onclose: () => dialogs.now === now && close() },
    h('form', { onsubmit: submit, oninput: (event) => now.input?.(Object.fromEntries(new FormData(event.currentTarget)), now) },
      h('h2', { id: 'asked' }, now.title),
      now.body(now),
      now.error ? h('p.note.bad', { role: 'alert' }, now.error) : null,
      h('footer', {},
        button(now.run ? t('Cancel') : t('Close'), close),
        now.run ? h('button', { type: 'submit', class: now.danger ? 'danger' : 'main', disabled: now.busy || Boolean(now.blocked?.(now)) }, now.busy ? t('One moment …') : now.button) : null)));
}

export const field = (label, input, hint) => h('label.field', {}, h('span', {}, label), input, hint ? h('small', {}, hint) : null);
export const input = (name, props = {}) => h('input', { name, autocomplete: 'off', spellcheck: 'false', ...props });
export const check = (name, label) => h('label.check', {}, h('input', { type: 'checkbox', name, value: 'yes' }), label);

// What destroys something wants its name typed.
export const typed = (name) => field(t('Type {name} to confirm', { name }), input('typed', { pattern: name.replace(/[.*+?^${}()|[\]\\]/g, '\\$&'), required: true }));

// A short word of what was done, at the edge of the page.
export const toast = { text: '', link: null, until: 0 };
export function say(text, to = null) {
  Object.assign(toast, { text, link: to, until: Date.now() + 8000 });
  dialogs.redraw();
  setTimeout(() => dialogs.redraw(), 8100);
}

// Do it at once and say how it went.
export async function run(name, all, done) {
  try {
    const result = await act(name, all);
    say(typeof done === 'function' ? done(result) : done);
  } catch (error) {
    say(error.message);
  }
}

export function sendDialog(topic = '', from = {}) {
  ask({
    title: topic ? t('Send a message to {topic}', { topic }) : t('Send a message'),
    button: t('Send'),
    body: () => [
      topic ? null : field(t('Topic'), input('topic', { required: true, pattern: '[%\\|a-zA-Z0-9_\\-]+' }), t('A topic that does not exist yet is created.')),
      field(t('Text'), h('textarea', { name: 'body', rows: 6, spellcheck: 'false', value: from.body ?? '' })),
      h('div.pair', {},
        field(t('Tag'), input('tag', { value: from.tag ?? '' })),
        field(t('Keys'), input('keys', { value: (from.keys ?? []).join(' ') }), t('To find it by; several with spaces.'))),
      h('div.pair', {},
        field(t('Deliver after'), input('delay', { type: 'number', min: 0, step: 'any' }), t('Seconds; empty: at once.')),
        field(t('Order key'), input('order_key'), t('Messages with the same one keep their order.'))),
      field(t('Properties'), h('textarea', { name: 'properties', rows: 2, spellcheck: 'false', placeholder: 'NAME=VALUE' }), t('One a line.')),
    ],
    run: async (form) => {
      const done = await act('send', { topic, ...form });
      const to = form.delay ? address('waiting') : address('messages', '', { topic: done.topic, queue: done.queue, offset: done.offset });
      say(t('Stored in {queue} at {offset}.', { queue: done.queue, offset: number(done.offset) }), { to, text: form.delay ? t('See what waits') : t('Look at it') });
    },
  });
}

// The time in an address, milliseconds, for an input of the browser; and back.
export const local = (ms) => (ms ? new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19) : '');
export const unlocal = (text) => (text ? new Date(text).getTime() : '');
