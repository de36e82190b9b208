// Message bodies, with JSON indented and highlighted.

import { h } from './dom.js';
import { t } from './words.js';

const TOKEN = /"(?:[^"\\]|\\.)*(?:"|\\?$)|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;

// A truncated body cannot be validated, so its start has to look like JSON.
function isJson({ body, binary, truncated }) {
  if (binary || !/^\s*[[{]/.test(body)) return false;
  if (truncated) return /^\s*(\[\s*)*(\{\s*"|\[\s*["\d])/.test(body);
  try {
    JSON.parse(body);
    return true;
  } catch {
    return false;
  }
}

// Change only whitespace, because parsing and reprinting would round long numbers.
function formatted(body) {
  const tokens = body.match(TOKEN);
  let depth = 0;
  const newline = (step) => `\n${'  '.repeat(Math.max(0, Math.min(20, (depth += step))))}`;
  return tokens.map((token, i) => {
    if (token === '{' || token === '[') return token + newline(1);
    if (token === '}' || token === ']') return newline(-1) + token;
    if (token === ',') return token + newline(0);
    if (token === ':') return ': ';
    return h('span', { class: tokens[i + 1] === ':' ? 'key' : token[0] === '"' ? 'string' : 'literal' }, token);
  });
}

export const bodyView = (message) => h('pre.text', { tabindex: 0, role: 'group', 'aria-label': t('Body') }, isJson(message) ? formatted(message.body) : message.body || t('empty'), message.truncated ? '…' : null);

const expanded = new Set();

// One line in a table that expands to the formatted body.
export function bodyCell(message, opened = () => {}) {
  if (!message.body) return h('span.soft', {}, t('empty'));
  const key = `${message.topic} ${message.queue}@${message.offset}`;
  const toggle = (event) => {
    event.preventDefault();
    if (!expanded.delete(key)) expanded.add(key);
    opened();
  };
  return h('details', { open: expanded.has(key) },
    h('summary', { onclick: toggle, class: message.binary ? 'soft' : null, title: message.binary ? t('Binary data, shown in hexadecimal.') : null }, message.body.slice(0, 200)),
    expanded.has(key) ? bodyView(message) : null);
}
