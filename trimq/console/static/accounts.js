// Accounts, their rights, and the audit log.

import { openDialog, typed } from './dialog.js';
import { h } from './dom.js';
import { act, line, logIn } from './live.js';
import { address, ago, button, check, copyable, facts, field, go, heading, input, link, measure, moment, note, nothing, optional, placeholder, notify, section, shell, unable } from './parts.js';
import { table } from './table.js';
import { number, size, t } from './words.js';

// Describe an ACL rule in the same words as `trimq account`.
function right([resource, actions, allow, from]) {
  const [kind, name = ''] = resource.split(/:(.*)/);
  const words = { 'Topic Pub': t('send to {name}', { name }), 'Topic Sub': t('consume from {name}', { name }), 'Group Sub': t('consume as {name}', { name }), 'Group Create': t('configure {name}', { name }), 'Cluster Get': t('monitor the cluster') };
  return actions.map((each) => h('span.chip', { class: allow ? null : 'bad' }, allow ? null : `${t('denied:')} `, words[`${kind} ${each}`] ?? `${each} ${resource}`, from.length ? ` (${from.join(', ')})` : null));
}

const rightsFields = () => [
  field(t('May send to'), input('send', { placeholder: 'orders shop-*' }), t('Separate names with spaces. A trailing * matches a prefix.')),
  h('div.pair', {}, field(t('May consume from'), input('read')), field(t('As consumer groups'), input('use'))),
  field(t('May configure consumer groups'), input('configure'), t('A service needs this to declare its retry policy.')),
  check('look', t('May monitor the cluster')),
];

const partly = (failed) => t('Some replica groups were not updated: {reason}', { reason: failed.join('; ') });

async function change(action, all) {
  await act(action, all);
  notify(t('{name} was saved.', { name: all.name }));
}

const showSecret = (name, { secret, failed }) =>
  openDialog({
    title: t('Secret of {name}', { name }),
    body: () => [h('p', {}, t('The secret is shown only once. Clients read it from TRIMQ_SECRET, and the name from TRIMQ_USER.')), copyable(secret), failed.length ? note('bad', partly(failed)) : null],
  });

function add(first) {
  openDialog({
    title: first ? t('Create the first account') : t('Create account'),
    button: t('Create'),
    danger: first,
    body: () => [
      first ? note('warn', t('The first account is an admin. Once it exists, the brokers reject every client that does not log in.')) : null,
      field(t('Name'), input('name', { required: true })),
      first ? null : [rightsFields(), check('admin', t('Admin: all rights'))],
    ],
    run: async (form) => {
      const done = await act('add_account', first ? { ...form, admin: 'yes' } : form);
      showSecret(form.name, done);
      if (first) await logIn(form.name, done.secret);
    },
  });
}

function list(data) {
  const first = !data.rows.length && !line.hello.login;
  return [
    heading(null, t('Accounts'), button(t('Create account'), () => add(first), { class: 'main' })),
    data.rows.length
      ? table(t('Accounts'), [
          [t('Account'), (each) => [link(address('accounts', each.name), each.name), each.enabled ? null : h('small.bad', {}, ' ', t('disabled'))], { class: 'name' }],
          [t('Rights'), (each) => (each.admin ? h('span.chip.warn', {}, t('admin')) : each.rights.length ? each.rights.map(right) : h('span.soft', {}, t('none')))],
          [t('Secret created'), (each) => ago(each.secrets[0]), { by: (each) => each.secrets[0], right: true, wide: 1, class: 'line' }],
        ], data.rows, { key: (each) => each.name, sorted: 0 })
      : nothing(t('There are no accounts: anyone who can reach the brokers can send and consume.')),
    data.audit.length ? section(t('Audit log'), null, table(t('Audit log'), [
      [t('Time'), (each) => moment(each.at), { by: 'at', class: 'line' }],
      [t('Account'), (each) => each.account || '–', { class: 'name' }],
      [t('Change'), (each) => each.what, { class: 'wrap' }],
      [t('Replica groups'), (each) => each.groups.join(', '), { wide: 1, class: 'soft' }],
      [t('Address'), (each) => each.address, { wide: 2, class: 'soft' }],
    ], data.audit)) : null,
  ];
}

function quotaTable(quotas) {
  const names = { topics: t('Topics'), queues: t('Queues'), groups: t('Consumer groups'), subscriptions: t('Subscriptions'), lite_subscriptions: t('Lite subscriptions'), schedules: t('Schedules'), kept_bytes: t('Kept until done'), idempotency_keys: t('Idempotency keys'), connections: t('Connections'), send_rate: t('Sent per second'), read_rate: t('Read per second') };
  const format = (use) => (/_(rate|bytes)$/.test(use.quota) ? size : number);
  const used = (use) => (use.limit ? measure(Math.min(use.used, use.limit), use.limit, format(use)(use.used), use.used >= 0.9 * use.limit ? 'warn' : '') : optional(use.used, format(use)));
  return table(t('Quotas'), [
    [t('Quota'), (use) => names[use.quota] ?? use.quota],
    [t('Replica group'), (use) => use.broker, { class: 'soft' }],
    [t('Used'), used, { right: true }],
    [t('Limit'), (use) => optional(use.limit, format(use)), { right: true }],
    [t('Refused requests'), (use) => number(use.refused), { right: true, wide: 1 }],
  ], quotas.filter((use) => use.used !== null));
}

function one({ name, admin, enabled, secrets, rights, lacking }, quotas) {
  const confirm = (label, body, run, danger = false) => () => openDialog({ title: `${name}: ${label}`, button: label, danger, body: () => body, run });
  const offer = (label, ...rest) => button(label, confirm(label, ...rest));
  return [
    heading(link(address('accounts'), t('Accounts')), name,
      secrets.length > 1 ? offer(t('Revoke old secret'), [h('p', {}, t('Brokers refuse this if the old secret was used in the last hour.')), check('force', t('Revoke it anyway'))], (form) => change('finish_rotation', { name, ...form }), true) : null,
      secrets.length === 1 ? offer(t('Rotate secret'), h('p', {}, t('The old secret stays valid until you revoke it.')), async () => showSecret(name, await act('rotate', { name }))) : null,
      secrets.length ? null : unable(t('Rotate secret'), t('needs trimq brokers')),
      offer(enabled ? t('Disable') : t('Enable'), h('p', {}, t('This applies immediately, including to open connections.')), () => change('enable_account', { name, on: enabled ? 'no' : 'yes' }), enabled),
      offer(t('Delete'), typed(name), async () => {
        await change('remove_account', { name });
        notify(t('{name} was deleted.', { name }));
        go('accounts');
      }, true)),
    lacking.length ? note('warn', t('The account is missing in {names}.', { names: lacking.join(', ') })) : null,
    facts([t('State'), enabled ? h('span.good', {}, t('enabled')) : h('span.bad', {}, t('disabled'))], [t('Secret created'), ago(secrets[0])], secrets.length > 1 && [t('Old secret created'), ago(secrets[1])]),
    section(t('Rights'), admin ? null : offer(t('Grant rights'), rightsFields(), (form) => change('grant', { name, ...form })),
      rights.length && !admin
        ? table(t('Rights'), [
            [t('Rights'), right],
            ['', (each) => offer(t('Revoke'), h('p', {}, right(each)), () => change('revoke', { name, resource: each[0], policy: each[4] ? 'Default' : '' }), true), { right: true }],
          ], rights)
        : nothing(admin ? t('Admin: all rights') : t('This account has no rights.'))),
    quotas.length ? section(t('Quotas'), null, quotaTable(quotas)) : null,
  ];
}

export default {
  every: 30000,
  title: (at) => at.name || t('Accounts'),
  feed: (at) => ['accounts', { name: at.name }],
  command: (at) => (at.name ? shell('account show {name}', at) : shell('account list')),
  view(data, at) {
    if (data.unable)
      return [
        heading(null, t('Accounts'), unable(t('Create account'))),
        placeholder(data.denied ? t('Only admins can see accounts. Create the first one on a broker’s machine.') : t('These brokers have no accounts. RocketMQ has them from 5.3, if authentication is enabled.'), h('details', {}, h('summary', {}, t('Response')), data.unable)),
      ];
    const found = data.rows.find((each) => each.name === at.name);
    return found ? one(found, data.quotas) : [at.name ? note('warn', t('There is no account {name}.', { name: at.name })) : null, list(data)];
  },
};
