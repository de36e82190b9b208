// Modal dialogs, and actions that report their result.

import { h } from './dom.js';
import { act } from './live.js';
import { button, field, frame, input, notify } from './parts.js';
import { t } from './words.js';

export const dialogs = { now: null };

// Show {title, body(now), button, run(form, now)} until `run` succeeds. Optional: danger, dismiss, opened(now), input(form, now),
// blocked(now), and command(now) for the equivalent command line.
export function openDialog(what) {
  dialogs.now = { state: {}, busy: false, error: '', ...what };
  dialogs.now.opened?.(dialogs.now);
  frame.redraw();
}

export function close() {
  dialogs.now = null;
  frame.redraw();
}

export function dialog() {
  const now = dialogs.now;
  if (!now) return null;
  const submit = async (event) => {
    event.preventDefault();
    const form = Object.fromEntries(new FormData(event.currentTarget));
    Object.assign(now, { busy: true, error: '' });
    frame.redraw();
    try {
      await now.run(form, now);
      if (dialogs.now === now) close();
    } catch (error) {
      if (dialogs.now === now) now.error = error.message;
      else notify(error.message);
    }
    now.busy = false;
    frame.redraw();
  };
  const command = now.command?.(now);
  return h('dialog', { key: now, 'aria-labelledby': 'dialog-title', oncancel: close, onclose: () => dialogs.now === now && close() },
    h('form', { onsubmit: submit, oninput: (event) => now.input?.(Object.fromEntries(new FormData(event.currentTarget)), now) },
      h('h2', { id: 'dialog-title' }, now.title),
      now.body(now),
      h('div.command', {}, command ? [h('small', {}, t('In a terminal')), command] : null),
      now.error ? h('p.note.bad', { role: 'alert' }, now.error) : null,
      h('footer', { key: 'buttons' },
        button(now.dismiss ?? (now.run ? t('Cancel') : t('Close')), close),
        now.run ? h('button', { type: 'submit', class: now.danger ? 'danger' : 'main', disabled: now.busy || Boolean(now.blocked?.(now)) }, now.busy ? t('Working…') : now.button) : null)));
}

// The confirmation of a destructive action.
export const typed = (name) => field(t('Type {name} to confirm', { name }), input('typed', { pattern: name.replace(/[.*+?^${}()|[\]\\]/g, '\\$&'), required: true }));

// Run an action without a dialog.
export async function run(name, all, done) {
  try {
    const result = await act(name, all);
    notify(typeof done === 'function' ? done(result) : done);
  } catch (error) {
    notify(error.message);
  }
}
