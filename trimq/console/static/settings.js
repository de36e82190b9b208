// The brokers' configuration and statistics, and the export and import of definitions.

import { openDialog, run } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { addressesOf } from './nodes.js';
import { address, button, download, field, filter, frame, heading, input, link, linkButton, note, nothing, notify, section, select, shell, tabs } from './parts.js';
import { table } from './table.js';
import { count, language, number, t } from './words.js';

// Generated from the configuration reference: key → {en, zh, values, live}.
const REFERENCE = await (await fetch('settings.json')).json();

const explanation = (key) => (Object.hasOwn(REFERENCE, key) ? REFERENCE[key][language] : '');

function edit(key, value, apache) {
  const { values } = REFERENCE[key];
  openDialog({
    title: t('Edit {name}', { name: key }),
    button: t('Save'),
    body: () => [
      h('p', {}, explanation(key)),
      /^(true|false)$/.test(value)
        ? field(t('Value'), select('value', [['true'], ['false'], ...(apache ? [] : [['', t('as in the configuration files')]])], value))
        : field(t('Value'), input('value', { value, required: apache }), [values, apache ? null : ['. ', t('Leave empty to use the configuration files again.')]]),
      note('plain', apache ? t('Applies to the master of each replica group.') : t('Applies to all replicas immediately, and survives restarts.')),
    ],
    command: (now) => (now.state.value ?? value) && shell('broker set {key} {value}', { key, value: now.state.value ?? value }),
    input: (form, now) => {
      now.state = form;
      frame.redraw();
    },
    run: async (form) => {
      const done = await act('set_config', { key, ...form });
      notify(t('{key} is now {value}.', { key: done.key, value: done.value || t('as in the configuration files') }));
    },
  });
}

const sizes = ({ topics, groups }) => ({ topics: count(topics.length, 'topic'), groups: count(groups.length, 'consumer group') });

const save = () =>
  run('definitions', {}, (all) => {
    download('trimq-definitions.json', `${JSON.stringify(all, null, 2)}\n`);
    return t('{topics} and {groups} exported.', sizes(all));
  });

// Editors on Windows save UTF-16 with a byte order mark.
async function readDefinitions(file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  const encoding = { '255,254': 'utf-16le', '254,255': 'utf-16be' }[bytes.slice(0, 2).join()] ?? 'utf-8';
  const { topics = [], groups = [] } = JSON.parse(new TextDecoder(encoding).decode(bytes));
  if (!Array.isArray(topics) || !Array.isArray(groups) || !(topics.length + groups.length)) throw new Error(t('it lists no topics or groups'));
  return { topics, groups };
}

const load = () => openDialog({
  title: t('Import definitions'),
  button: t('Import'),
  blocked: (now) => !now.state.definitions,
  input: async (form, now) => {
    now.state = await readDefinitions(form.file).then((definitions) => ({ definitions }), (error) => ({ reason: error.message }));
    frame.redraw();
  },
  body: ({ state }) => [
    field(t('File'), input('file', { type: 'file', accept: '.json,application/json', required: true })),
    state.reason ? note('bad', t('This is not a definitions file: {reason}', state)) : null,
    state.definitions ? note('plain', t('{topics} and {groups} will be created or updated. Nothing is deleted.', sizes(state.definitions))) : null,
    state.definitions ? note('plain', t('Existing topics keep their retention, compaction and logical queues. New topics get plain queues, with the exported number in each replica group. Of a consumer group, only the retry limit is imported.')) : null,
  ],
  run: async (form, { state: { definitions } }) => {
    const varying = [];
    for (const each of definitions.topics) {
      if ((await act('create_topic', { ...each, replace: 'yes' })).varies) varying.push(each.name);
    }
    for (const each of definitions.groups) await act('create_group', each);
    const imported = t('{topics} and {groups} imported.', sizes(definitions));
    const names = varying.slice(0, 5).join(', ') + (varying.length > 5 ? ', …' : '');
    notify(names ? `${imported} ${t('Queues or permissions still vary by replica group: {names}', { names })}` : imported);
  },
});

function settingsTable(label, rows, replicas, action) {
  const value = ({ same, values }) =>
    same ? values[0] || h('span.soft', {}, t('empty'))
      : h('details', {}, h('summary', {}, t('{n} different values', { n: number(new Set(values).size) })), h('dl.values', {}, replicas.map((name, i) => h('div', {}, h('dt', {}, name), h('dd', {}, values[i] ?? '–')))));
  return table(label, [
    [t('Key'), ({ key, about }) => [h('b', {}, key.split(/(?=[A-Z][a-z])/).map((part) => [part, h('wbr', {})])), about ? h('small', {}, about) : null], { class: 'setting', by: 'key' }],
    [t('Value'), value, { class: 'wrap value' }],
    ...(action ? [['', action, { right: true }]] : []),
  ], rows, { key: (each) => each.key, sorted: 0 });
}

export default {
  every: 30000,
  title: () => t('Settings'),
  feed: (at) => ['settings', { figures: at.name }],
  command: (at) => (at.name ? shell('broker stats') : shell('broker config')),
  view(data, at, { apache, pulse }) {
    const { q = '', differ, node } = at.all;
    const own = node && pulse ? addressesOf(pulse, node) : null;
    const shown = (_, i) => !own || own.includes(data.replicas[i].split(' ')[1]);
    const replicas = data.replicas.filter(shown);
    const rows = (replicas.length ? data.keys : [])
      .map(([key, all]) => ({ key, values: all.filter(shown), about: at.name ? '' : explanation(key) }))
      .map((row) => ({ ...row, same: new Set(row.values).size === 1 }))
      .filter((row) => [row.key, row.about, ...row.values].some((text) => text?.toLowerCase().includes(q.toLowerCase())) && !(differ && row.same));
    const live = at.name ? [] : rows.filter((each) => REFERENCE[each.key]?.live);
    const fixed = rows.filter((each) => !live.includes(each));
    const editButton = ({ key, same, values }) => button(t('Edit'), () => edit(key, same ? values[0] : '', apache), { 'aria-label': t('Edit {name}', { name: key }) });
    return [
      node
        ? heading(link(address('nodes', node), node), at.name ? t('Statistics') : t('Configuration'), linkButton(address('settings', at.name), t('All nodes')))
        : [heading(null, t('Settings'), button(t('Export definitions'), save), button(t('Import definitions'), load)), tabs(at, ['', t('Configuration')], ['figures', t('Statistics')])],
      filter(t('Filter by key or value'), at, { name: 'differ', label: t('Only where replicas differ') }),
      live.length ? section(t('Changeable at run time'), null, settingsTable(t('Changeable at run time'), live, replicas, editButton)) : null,
      fixed.length && at.name ? settingsTable(t('Statistics'), fixed, replicas) : null,
      fixed.length && !at.name ? section(t('Read-only'), h('small', {}, t('Change these in the configuration file and restart the broker.')), settingsTable(t('Read-only'), fixed, replicas)) : null,
      rows.length ? null : nothing(t('No key or value matches.')),
    ];
  },
};
