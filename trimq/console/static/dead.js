// Dead letters by consumer group and by reason, and redriving them.

import { bodyCell } from './body.js';
import { openDialog, run } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { cause, clipped, messageKey, timeColumn } from './messages.js';
import { address, ago, atLeast, button, changed, chip, download, facts, field, frame, groupLink, heading, largest, link, linkButton, measure, note, nothing, notify, section, select, shell } from './parts.js';
import { cursorButtons, table } from './table.js';
import { count, number, t } from './words.js';

const selected = new Map(); // key → letter
window.addEventListener('hashchange', () => selected.clear());

const reasonText = (each) => cause(each) || t('no reason recorded');

// Redrive the selected `letters`. Without any, redrive all open dead letters, or those with one `reason`.
function redrive(group, { letters = [], open = letters.length, reason }) {
  const editable = letters.length === 1 && !letters[0].binary && !letters[0].truncated ? letters[0] : null;
  openDialog({
    title: t('Redrive {letters}', { letters: count(open, 'dead letter') }),
    button: t('Redrive'),
    body: () => [
      reason ? note('plain', reasonText(reason)) : null,
      h('p', {}, t('This sends copies for another attempt. The dead letters are marked as redriven, and kept until they expire.')),
      field(t('Deliver to'), select('to', [['group', t('{group} only', { group })], ['topic', t('the original topic, for all groups')]])),
      editable ? field(t('Body'), h('textarea', { name: 'body', rows: 6, value: editable.body })) : null,
    ],
    command: () => (editable ? shell('dlq redrive {group} {id}', { group, id: editable.id }) : !letters.length && !reason && shell('dlq redrive {group} --all', { group })),
    run: async (form) => {
      if (editable && form.body === editable.body.replace(/\r\n?/g, '\n')) delete form.body; // a textarea changes line ends
      const done = await act('redrive', { group, letters: letters.map(messageKey).join(' '), reason: reason?.id, ...form });
      selected.clear();
      notify([
        t('{letters} redriven.', { letters: count(done.sent, 'dead letter') }),
        done.failed ? t('{n} could not be sent: {reason}', { n: number(done.failed), reason: done.reason }) : '',
        done.more ? t('More remain: redrive again.') : '',
      ].join(' '));
    },
  });
}

const save = (group) =>
  run('export_letters', { group }, ({ lines, more }) => {
    download(`${group}.jsonl`, lines.map((each) => `${each}\n`).join(''));
    const letters = count(lines.length, 'dead letter');
    return more ? t('Only the first {letters} were exported. Use trimq dlq list --json for all.', { letters }) : t('{letters} exported.', { letters });
  });

const openColumn = (rows, total) => [t('Open'), (each) => measure(each.open, largest(rows, (row) => row.open), atLeast(each.open), 'bad'), { right: true, by: 'open', total: measure(0, 1, atLeast(total), 'blank') }];

const list = ({ rows, totals }) => [
  heading(null, t('Dead letters')),
  h('p.soft', {}, t('Messages that a consumer group failed to process after all retries. They are open until they are redriven.')),
  rows.length
    ? table(t('Dead letters'), [
        [t('Consumer group'), (each) => link(address('dead', each.name), each.name), { class: 'name' }],
        openColumn(rows, totals.open),
        [t('Redriven'), (each) => number(each.letters - each.open), { right: true, wide: 1, by: (each) => each.letters - each.open, total: number(totals.letters - totals.open) }],
        [t('Stored'), (each) => atLeast(each.letters), { right: true, by: 'letters', total: atLeast(totals.letters) }],
        [t('Latest'), (each) => ago(each.last), { right: true, class: 'line', by: 'last' }],
      ], rows, { key: (each) => each.name, sorted: 1 })
    : nothing(t('There are no dead letters.')),
];

function reasons({ group, reasons: rows, totals }, at) {
  const name = (each) => {
    if (each.id === null) return link(address('messages', '', { topic: `%DLQ%${group}`, order: 'oldest' }), t('other dead letters, not grouped'));
    return h('a', { href: changed(at, { reason: each.id, cursor: '' }), 'aria-current': each.id === at.all.reason ? 'true' : null }, reasonText(each));
  };
  return table(t('Reasons'), [
    [t('Reason'), name, { class: 'wrap reason' }],
    openColumn(rows, totals.open),
    [t('Stored'), (each) => number(each.letters), { right: true, wide: 1, by: 'letters', total: atLeast(totals.letters) }],
    [t('First'), (each) => ago(each.first), { right: true, wide: 2, class: 'line', by: 'first' }],
    [t('Latest'), (each) => ago(each.last), { right: true, wide: 1, class: 'line', by: 'last' }],
    ['', (each) => each.id !== null && button(t('Redrive'), () => redrive(group, { open: each.open, reason: each }), { disabled: !each.open, 'aria-label': `${t('Redrive')}: ${reasonText(each)}` }), { right: true }],
  ], rows, { key: (each) => each.id ?? '', sorted: 1 });
}

const pager = (data, at) => [h('span', {}, t('Newest first')), at.all.cursor ? linkButton(changed(at, { cursor: '' }), t('Newest')) : null, cursorButtons(at, data.next)];

function letterTable(data, at) {
  const toggle = (letter) => (event) => {
    if (event.currentTarget.checked) selected.set(messageKey(letter), letter);
    else selected.delete(messageKey(letter));
    frame.redraw();
  };
  return table(t('Dead letters'), [
    ['', (each) => h('input', { type: 'checkbox', checked: selected.has(messageKey(each)), onchange: toggle(each), 'aria-label': t('Select {id}', each) }), { class: 'box' }],
    timeColumn(),
    [t('State'), (each) => (each.redriven ? chip(null, t('redriven')) : chip('bad', t('open'))), { wide: 1, class: 'tag', by: 'redriven' }],
    [t('Reason'), (each) => clipped(reasonText(each)), { wide: 1, class: 'cause', by: 'reason' }],
    [t('Topic'), (each) => clipped(each.of), { wide: 2, class: 'tag' }],
    [t('Body'), (each) => bodyCell(each, frame.redraw), { class: 'body' }],
    [t('Attempts'), (each) => number(each.attempts), { right: true, wide: 2, class: 'bytes', by: 'attempts' }],
  ], data.rows, { key: messageKey, fixed: true, pager: pager(data, at) });
}

function one(data, at) {
  const { group, totals } = data;
  const reason = data.reasons.find((each) => each.id === at.all.reason);
  return [
    heading(link(address('dead'), t('Dead letters')), group,
      linkButton(address('messages', '', { topic: `%DLQ%${group}` }), t('Search')),
      button(t('Export'), () => save(group), { disabled: !totals.letters }),
      button(t('Redrive all open'), () => redrive(group, { open: totals.open }), { class: 'main', disabled: !totals.open })),
    totals.letters
      ? [
          facts([t('Open'), h('span', { class: totals.open ? 'bad' : null }, atLeast(totals.open))], [t('Redriven'), number(totals.letters - totals.open)], [t('Stored'), atLeast(totals.letters)], [t('Consumer group'), groupLink(group)]),
          section(t('By reason'), null, reasons(data, at)),
          section(reason ? reasonText(reason) : t('Messages'),
            h('div.bar', {},
              at.all.reason ? linkButton(changed(at, { reason: '', cursor: '' }), t('All reasons')) : null,
              h('label.check', {}, h('input', { type: 'checkbox', checked: Boolean(at.all.open), onchange: () => (location.hash = changed(at, { open: !at.all.open && 'yes', cursor: '' })) }), t('Open only')),
              button(t('Redrive selected'), () => redrive(group, { letters: [...selected.values()] }), { disabled: !selected.size })),
            data.rows.length ? letterTable(data, at) : data.next ? nothing(t('No match so far. Go to the next page to continue the search.'), h('div.bar', {}, cursorButtons(at, data.next))) : nothing(t('No message matches.'))),
        ]
      : nothing(t('There are no dead letters.')),
  ];
}

export default {
  title: (at) => (at.name ? t('Dead letters of {name}', at) : t('Dead letters')),
  feed: (at) => ['dead', at.name ? { ...at.all, group: at.name } : {}],
  command: (at) => (at.name ? shell('dlq show {name}', at) : shell('dlq list')),
  view: (data, at) => (at.name ? one(data, at) : list(data)),
};
