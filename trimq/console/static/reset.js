// The dialog that resets a consumer group's offsets, with a preview.

import { openDialog, typed } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { field, frame, input, local, note, optional, notify, select, shell, unlocal } from './parts.js';
import { table } from './table.js';
import { count, number, t } from './words.js';

function effect(preview) {
  if (!preview) return h('p.soft', {}, t('Calculating the effect…'));
  if (preview.error) return note('bad', preview.error);
  const moved = preview.rows.filter((each) => each.moves);
  return [
    note(preview.skipped ? 'warn' : 'plain',
      preview.again ? t('{messages} will be delivered again.', { messages: count(preview.again, 'message') }) : null, ' ',
      preview.skipped ? t('{messages} will be skipped and never delivered to this group.', { messages: count(preview.skipped, 'message') }) : null,
      moved.length ? null : t('No change: the group is already at this position.')),
    moved.length ? h('details', {}, h('summary', {}, count(moved.length, 'queue')), table(t('Offset changes'), [
      [t('Queue'), (each) => each.queue, { class: 'name' }],
      [t('Current offset'), (each) => optional(each.now), { right: true, by: 'now' }],
      [t('New offset'), (each) => number(each.new), { right: true, by: 'new' }],
    ], moved)) : null,
  ];
}

// With `skip`, the target is fixed to the latest offset.
export function reset(group, topics, skip) {
  const update = async (form, now) => {
    const to = skip ? 'last' : form.to === 'time' ? unlocal(form.time) : form.to;
    const { topic } = form;
    if (to === now.state.to && topic === now.state.topic) return;
    const state = (now.state = { to, topic, preview: to ? null : { error: t('Enter a complete date and time.') } });
    frame.redraw();
    if (to) state.preview = await act('preview_reset', { group, topic, to }).catch((error) => ({ error: error.message }));
    frame.redraw();
  };
  const first = { to: 'time', time: local(Date.now() - 3_600_000), topic: topics[0] };
  const choice = (value, ...label) => h('label.check', {}, h('input', { type: 'radio', name: 'to', value, checked: value === first.to }), ...label);
  openDialog({
    title: skip ? t('Skip the backlog of {group}', { group }) : t('Reset the offsets of {group}', { group }),
    button: skip ? t('Skip') : t('Reset'),
    danger: skip,
    input: update,
    opened: (now) => update(first, now),
    blocked: ({ state: { preview } }) => !preview || preview.error || !(preview.again + preview.skipped),
    body: (now) => [
      field(t('Topic'), select('topic', topics.map((each) => [each]))),
      skip ? null : h('fieldset', {},
        h('legend', {}, t('Reset to')),
        choice('time', t('a time'), input('time', { type: 'datetime-local', step: 1, value: first.time, 'aria-label': t('Time') })),
        choice('first', t('the earliest message')),
        choice('last', t('the latest offset'))),
      h('section', {}, effect(now.state.preview)),
      skip ? typed(group) : null,
    ],
    command: ({ state: { topic, to } }) => to && shell('group reset {group} {topic} --to {to}', { group, topic, to: typeof to === 'number' ? new Date(to).toISOString().replace('.000', '') : to }),
    run: async (form, { state: { topic, to } }) => {
      const done = await act('reset', { group, topic, to });
      notify(t('The offsets of {group} were reset in {queues}.', { group, queues: count(done.queues, 'queue') }));
    },
  });
}
