// The dialog that sends a message.

import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { act } from './live.js';
import { address, field, input, notify } from './parts.js';
import { number, t } from './words.js';

export const NAME_PATTERN = '[%\\|a-zA-Z0-9_\\-]+';

// One NAME=VALUE per line, or JSON if lines would change them.
function propertiesText(properties) {
  const pairs = Object.entries(properties);
  const isPlain = pairs.flat().every((text) => !/[\s=]/.test(text));
  return isPlain ? pairs.map((pair) => pair.join('=')).join('\n') : JSON.stringify(properties);
}

export function sendDialog(topic = '', from = {}) {
  const properties = propertiesText(from.user_properties ?? {});
  openDialog({
    title: topic ? t('Send a message to {topic}', { topic }) : t('Send a message'),
    button: t('Send'),
    body: () => [
      topic ? null : field(t('Topic'), input('topic', { required: true, pattern: NAME_PATTERN }), t('The topic is created if it does not exist.')),
      field(t('Body'), h('textarea', { name: 'body', rows: 6, spellcheck: 'false', value: from.body ?? '' })),
      h('div.pair', {},
        field(t('Tag'), input('tag', { value: from.tag ?? '' })),
        field(t('Keys'), input('keys', { value: (from.keys ?? []).join(' ') }), t('For searching; separate them with spaces.'))),
      h('div.pair', {},
        field(t('Delay'), input('delay', { type: 'number', min: 0, step: 'any' }), t('In seconds. Leave empty to deliver now.')),
        field(t('Order key'), input('order_key', { value: from.order_key ?? '' }), t('Messages with the same key keep their order.'))),
      from.lite_topic ? field(t('Lite topic'), input('lite_topic', { value: from.lite_topic })) : null,
      Number.isInteger(from.priority) ? field(t('Priority'), input('priority', { type: 'number', min: 0, value: from.priority })) : null,
      field(t('Properties'), h('textarea', { name: 'properties', rows: 2, spellcheck: 'false', placeholder: 'NAME=VALUE', value: properties }), t('One per line.')),
    ],
    run: async (form) => {
      const isUnchanged = form.body === from.body?.replace(/\r\n?/g, '\n'); // a textarea changes line endings
      const done = await act('send', { topic, ...form, body: isUnchanged ? from.body : form.body });
      const to = form.delay ? address('waiting') : address('messages', '', { topic: done.topic, queue: done.queue, offset: done.offset });
      notify(form.delay ? t('The message is scheduled.') : t('Stored in {queue} at offset {offset}.', { queue: done.queue, offset: number(done.offset) }), { to, text: t('View') });
    },
  });
}
