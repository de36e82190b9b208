// What is set, and where do replicas differ?

import { h } from './dom.js';
import { act } from './live.js';
import { address, ask, button, download, field, filter, input, note, nothing, run, say, table } from './parts.js';
import { count, number, t } from './words.js';

function change(key, value, foreign) {
  ask({
    title: t('Change {name}', { name: key }),
    button: t('Change'),
    body: () => [
      h('p', {}, foreign ? t('For the master of each group. Some keys count only after its restart.') : t('For all replicas of all groups, at once and after restarts. Keys that need a restart are refused.')),
      field(t('Value'), input('value', { value }), foreign ? null : t('Empty: what each broker’s file says counts again.')),
    ],
    run: async (form) => {
      const done = await act('set_config', { key, ...form });
      say(t('{key} is {value} now.', { key: done.key, value: done.value || t('as in the files') }));
    },
  });
}

// Topics and groups as a file: to keep, to compare, to make them in another cluster.
const save = () =>
  run('definitions', {}, (all) => {
    download('trimq-definitions.json', `${JSON.stringify(all, null, 2)}\n`);
    return t('{topics} and {groups} saved.', { topics: count(all.topics.length, 'topic'), groups: count(all.groups.length, 'group') });
  });

function load() {
  ask({
    title: t('Topics and groups from a file'),
    button: t('Create'),
    blocked: (now) => !now.state.read,
    input: async (form, now) => {
      try {
        const { topics = [], groups = [] } = JSON.parse(await form.file.text());
        Object.assign(now.state, { read: { topics, groups }, said: '' });
      } catch (error) {
        Object.assign(now.state, { read: null, said: error.message });
      }
      now.redraw();
    },
    body: (now) => [
      field(t('File'), input('file', { type: 'file', accept: '.json,application/json', required: true })),
      now.state.said ? note('bad', t('This is no such file: {reason}', { reason: now.state.said })) : null,
      now.state.read ? note('plain', t('{topics} and {groups}: what exists gets these settings, nothing is deleted.', { topics: count(now.state.read.topics.length, 'topic'), groups: count(now.state.read.groups.length, 'group') })) : null,
    ],
    run: async (form, now) => {
      const { topics, groups } = now.state.read;
      for (const each of topics) await act('create_topic', each);
      for (const each of groups) await act('create_group', each);
      say(t('{topics} and {groups} are there.', { topics: count(topics.length, 'topic'), groups: count(groups.length, 'group') }));
    },
  });
}

export default {
  every: 30000,
  title: () => t('Settings'),
  feed: (at) => ['settings', { figures: at.name }],
  command: (at) => [at.name ? 'brokerStatus' : 'getBrokerConfig'],
  view(data, at, { foreign }) {
    const word = (at.all.q ?? '').toLowerCase();
    const rows = data.keys
      .map(([key, values]) => ({ key, values, same: values.every((each) => each === values[0]) }))
      .filter((each) => (each.key.toLowerCase().includes(word) || each.values.some((value) => value?.toLowerCase().includes(word))) && !(at.all.differ && each.same));
    return [
      h('div.bar', {}, h('h1', {}, t('Settings')), button(t('Save topics and groups'), save), button(t('Load them …'), load)),
      h('div.tabs', {}, [['', t('Configuration')], ['figures', t('Brokers’ figures')]].map(([name, text]) => h('a', { href: address('settings', name), 'aria-current': name === at.name ? 'page' : null }, text))),
      filter(t('Part of a key or value'), at, { name: 'differ', label: t('only where replicas differ') }),
      rows.length
        ? table(t('Settings'), [
            [t('key'), (each) => each.key.split(/(?=[A-Z][a-z])/).map((part) => [part, h('wbr', {})]), { class: 'name wrap' }],
            [t('value'), (each) => (each.same ? each.values[0] || h('span.soft', {}, t('empty')) : h('details', {}, h('summary', {}, t('{n} values', { n: number(new Set(each.values).size) })), h('dl.values', {}, data.replicas.map((name, i) => h('div', {}, h('dt', {}, name), h('dd', {}, each.values[i] ?? '–')))))), { class: 'wrap' }],
            ['', (each) => !at.name && button(t('Change'), () => change(each.key, each.same ? each.values[0] : '', foreign), { 'aria-label': t('Change {name}', { name: each.key }) }), { right: true }],
          ], rows, { key: (each) => each.key })
        : nothing(t('No key or value has this in it.')),
    ];
  },
};
