// Who may log in, and do what? And who changed that?

import { h } from './dom.js';
import { act, line, logIn } from './live.js';
import { address, ago, ask, button, check, copyable, facts, field, go, input, link, moment, note, nothing, placeholder, say, section, table, typed, unable } from './parts.js';
import { t } from './words.js';

// A rule of the brokers in the words of `trimq account`.
function right([resource, actions, decision, from]) {
  const [kind, name = ''] = resource.split(/:(.*)/);
  const words = { 'Topic Pub': t('send to {name}', { name }), 'Topic Sub': t('read {name}', { name }), 'Group Sub': t('consume as {name}', { name }), 'Cluster Get': t('look at the cluster') };
  return actions.map((each) => h('span.chip', { class: decision === 'Allow' ? null : 'bad' }, decision === 'Allow' ? null : `${t('never:')} `, words[`${kind} ${each}`] ?? `${each} ${resource}`, from.length ? ` (${from.join(', ')})` : null));
}

const rightsFields = () => [
  field(t('May send to'), input('send', { placeholder: 'orders shop-*' }), t('Names with spaces between them; * ends a prefix.')),
  h('div.pair', {}, field(t('May read'), input('read')), field(t('As the groups'), input('use'))),
  check('look', t('May look at the cluster: for monitoring')),
];

const partly = (failed) => t('Not done everywhere: {reason}', { reason: failed.join('; ') });

async function change(action, all) {
  const failed = (await act(action, all))?.failed ?? [];
  if (failed.length) throw new Error(partly(failed));
  say(t('{name} is changed.', { name: all.name }));
}

const showSecret = (name, { secret, failed }) =>
  ask({
    title: t('The secret of {name}', { name }),
    body: () => [h('p', {}, t('It is shown only now. Programs take it as TRIMQ_SECRET, and the name as TRIMQ_USER.')), copyable(secret), failed.length ? note('bad', partly(failed)) : null],
  });

function add(first) {
  ask({
    title: first ? t('The first account') : t('New account'),
    button: t('Create'),
    danger: first,
    body: () => [
      first ? note('warn', t('From then on the brokers refuse every program that does not log in. The first account is an admin.')) : null,
      field(t('Name'), input('name', { required: true })),
      first ? null : [rightsFields(), check('admin', t('Admin: may do everything'))],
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
    h('div.bar', {}, h('h1', {}, t('Accounts')), button(t('New account'), () => add(first), { class: 'main' })),
    data.rows.length
      ? table(t('Accounts'), [
          [t('account'), (each) => [link(address('accounts', each.name), each.name), each.enabled ? null : h('small.bad', {}, ' ', t('disabled'))], { class: 'name' }],
          [t('may'), (each) => (each.admin ? h('span.chip.warn', {}, t('everything')) : each.rights.length ? each.rights.map(right) : h('span.soft', {}, t('nothing yet')))],
          [t('secret made'), (each) => ago(each.secrets[0]), { right: true, wide: 1, class: 'line' }],
        ], data.rows, { key: (each) => each.name })
      : nothing(t('There is no account: whoever reaches the brokers may send and read.')),
    data.audit.length ? section(t('Who changed what'), null, table(t('Who changed what'), [
      [t('time'), (each) => moment(each.at), { class: 'line' }],
      [t('account'), (each) => each.account || '–', { class: 'name' }],
      [t('change'), (each) => each.what, { class: 'wrap' }],
      [t('replica groups'), (each) => each.groups.join(', '), { wide: 1, class: 'soft' }],
      [t('from'), (each) => each.address, { wide: 2, class: 'soft' }],
    ], data.audit)) : null,
  ];
}

function one({ name, admin, enabled, secrets, rights, lacking }) {
  const asking = (label, body, run, danger = false) => () => ask({ title: `${name}: ${label}`, button: label, danger, body: () => body, run });
  const offer = (label, ...rest) => button(label, asking(label, ...rest));
  return [
    h('div.bar', {},
      h('h1', {}, name),
      secrets.length > 1 ? offer(t('End the older secret'), [h('p', {}, t('Brokers refuse this while the older secret was used within the last hour.')), check('force', t('End it all the same'))], (form) => change('finish_rotation', { name, ...form }), true) : null,
      secrets.length === 1 ? offer(t('New secret'), h('p', {}, t('The older secret stays valid until you end it.')), async () => showSecret(name, await act('rotate', { name }))) : null,
      secrets.length ? null : unable(t('New secret'), t('only with trimq’s brokers')),
      offer(enabled ? t('Disable') : t('Enable'), h('p', {}, t('This counts at once, on open connections too.')), () => change('enable_account', { name, on: enabled ? 'no' : 'yes' }), enabled),
      offer(t('Delete'), typed(name), async () => {
        await change('remove_account', { name });
        say(t('{name} is deleted.', { name }));
        go('accounts');
      }, true)),
    lacking.length ? note('warn', t('These replica groups do not know it: {names}', { names: lacking.join(', ') })) : null,
    facts([t('state'), enabled ? h('span.good', {}, t('enabled')) : h('span.bad', {}, t('disabled'))], [t('secret made'), ago(secrets[0])], secrets.length > 1 && [t('older secret made'), ago(secrets[1])]),
    section(t('Rights'), admin ? null : offer(t('Give rights'), rightsFields(), (form) => change('grant', { name, ...form })),
      rights.length && !admin
        ? table(t('Rights'), [
            [t('may'), right],
            ['', (each) => offer(t('Remove'), h('p', {}, right(each)), () => change('revoke', { name, resource: each[0], policy: each[4] }), true), { right: true }],
          ], rights)
        : nothing(admin ? t('Admin: may do everything') : t('It may log in, and nothing else.'))),
  ];
}

export default {
  every: 30000,
  title: (at) => at.name || t('Accounts'),
  feed: () => ['accounts', {}],
  command: (at) => (at.name ? ['!account', 'show', at.name] : ['!account', 'list']),
  view(data, at) {
    if (data.unable)
      return [
        h('div.bar', {}, h('h1', {}, t('Accounts')), unable(t('New account'))),
        placeholder(data.denied ? t('Only admins see accounts. The first one is made on a broker’s own machine.') : t('These brokers keep no accounts: Apache’s do from 5.3 on, when authentication is switched on.'), h('details', {}, h('summary', {}, t('Their answer')), data.unable)),
      ];
    const found = data.rows.find((each) => each.name === at.name);
    return found ? one(found) : [at.name ? note('warn', t('There is no account {name}.', { name: at.name })) : null, list(data)];
  },
};
