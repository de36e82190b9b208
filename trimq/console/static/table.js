// Tables with sorting, paging and a row of totals.
//
// A column is [heading, cell(row), options]:
//   by     the sort key: a field's name or a function; by default the cell's text
//   right  a number: right-aligned, and sorted in descending order first
//   wide   1 or 2: hidden on narrower screens
//   total  its cell in the row of totals
// The browser sorts and pages `rows`, unless `remote` is {at, data}: then they are one page from the server, and the URL
// holds `sort` and `page`. `pager` replaces the page buttons.

import { h } from './dom.js';
import { button, changed, frame } from './parts.js';
import { number, t } from './words.js';

const PAGE_SIZE = 25;
const states = new Map(); // label → {column, descending, page}
export const resetTables = () => states.clear();

const text = (node) => (Array.isArray(node) ? node.map(text).join('') : node?.kids ? text(node.kids) : String(node ?? ''));
const collator = new Intl.Collator(undefined, { numeric: true });
const compare = (a, b) => (typeof a === 'string' || typeof b === 'string' ? collator.compare(a ?? '', b ?? '') : (a ?? -1) - (b ?? -1));

function inBrowser(label, columns, rows, sorted, size) {
  if (!states.has(label)) states.set(label, { column: sorted, descending: Boolean(columns[sorted]?.[2]?.right), page: 1 });
  const state = states.get(label);
  let all = rows;
  if (columns[state.column]) {
    const [, cell, { by = (row) => text(cell(row)) } = {}] = columns[state.column];
    const keyed = rows.map((row) => [typeof by === 'string' ? row[by] : by(row), row]);
    all = keyed.sort(([a], [b]) => (state.descending ? compare(b, a) : compare(a, b))).map(([, row]) => row);
  }
  const page = Math.min(state.page, Math.max(1, Math.ceil(rows.length / size)));
  const set = (change) => {
    Object.assign(state, change);
    frame.redraw();
  };
  return { ...state, page, size, total: rows.length, rows: all.slice((page - 1) * size, page * size), sort: (column, descending) => set({ column, descending, page: 1 }), turn: (to) => set({ page: to }) };
}

function onServer(columns, rows, { at, data }) {
  return {
    column: columns.findIndex(([, , options]) => options?.by === data.sort.replace(/^-/, '')),
    descending: data.sort.startsWith('-'),
    page: data.page,
    size: data.size,
    total: data.total,
    rows,
    sort: (column, descending) => (location.hash = changed(at, { sort: (descending ? '-' : '') + columns[column][2].by, page: '' })),
    turn: (to) => (location.hash = changed(at, { page: to > 1 ? to : '' })),
  };
}

function pages({ page, size, total, turn }) {
  const last = Math.ceil(total / size);
  if (last < 2) return null;
  const to = (label, symbol, target) => button(symbol, () => turn(target), { disabled: target === page || target < 1 || target > last, 'aria-label': label, title: label });
  return [
    h('span', {}, t('{first}–{last} of {total}', { first: number((page - 1) * size + 1), last: number(Math.min(total, page * size)), total: number(total) })),
    to(t('First page'), '«', 1), to(t('Previous page'), '‹', page - 1), to(t('Next page'), '›', page + 1), to(t('Last page'), '»', last),
  ];
}

// Cursors only move forward, so remember the way back: cursor → the previous page's cursor.
const trail = new Map();

// Page buttons for a list that the server reads with a cursor. `here` is the cursor that shows this page again.
export function cursorButtons(at, next, oldestFirst = false, here = at.all.cursor) {
  const to = (cursor) => (location.hash = changed(at, { cursor }));
  const onwards = () => {
    trail.set(next, here ?? '');
    to(next);
  };
  const [back, forward] = oldestFirst ? [t('Older'), t('Newer')] : [t('Newer'), t('Older')];
  return [button(`‹ ${back}`, () => to(trail.get(at.all.cursor)), { disabled: !trail.has(at.all.cursor) }), button(`${forward} ›`, onwards, { disabled: !next })];
}

export function table(label, columns, rows, { key, sorted, remote, pager, fixed } = {}) {
  const view = remote ? onServer(columns, rows, remote) : inBrowser(label, columns, rows, sorted, pager ? rows.length || 1 : PAGE_SIZE);
  const style = ([, , options = {}]) => ({ class: [options.right && 'right', options.wide && `wide${options.wide}`, options.class].filter(Boolean).join(' ') || null });
  const head = (column, i) => {
    const [title, , { by, right } = {}] = column;
    if (!title) return h('td', style(column));
    const active = i === view.column;
    return h('th', { ...style(column), scope: 'col', 'aria-sort': active ? (view.descending ? 'descending' : 'ascending') : null },
      remote && !by ? title : button(title, () => view.sort(i, active ? !view.descending : Boolean(right))));
  };
  const totals = view.total > 1 && columns.some((each) => each[2]?.total !== undefined);
  const controls = pager ?? pages(view);
  return h('div.sheet', {},
    h('div.scroll', {},
      h('table', { 'aria-label': label, class: fixed ? 'fixed' : null },
        h('thead', {}, h('tr', {}, columns.map(head))),
        h('tbody', {}, view.rows.map((row) => h('tr', { key: key?.(row) }, columns.map((column) => h('td', style(column), column[1](row)))))),
        totals ? h('tfoot', {}, h('tr', {}, columns.map((column, i) => h('td', style(column), i ? column[2]?.total : view.total > view.size ? t('Total, all pages') : t('Total'))))) : null)),
    controls ? h('div.pager', { role: 'group', 'aria-label': t('Pages of {table}', { table: label }) }, controls) : null);
}
