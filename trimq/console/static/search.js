// One box for everything that has a name.

import { h } from './dom.js';
import { address, groupLink, link, nothing, section, topicLink } from './parts.js';
import { rows } from './messages.js';
import { t } from './words.js';

const names = (title, all, to) => (all.length ? section(title, null, h('ul.names', {}, all.map((name) => h('li', { key: name }, to(name))))) : null);

export default {
  every: 10000,
  title: (at) => at.all.q ?? t('Search'),
  feed: (at) => ['search', at.all],
  command: (at) => (/^[0-9A-F]{32,40}$/i.test(at.all.q) ? ['queryMsgById', '-i', at.all.q] : ['topicList']),
  view: ({ topics, groups, message }, at) => [
    h('div.bar', {}, h('h1', {}, t('Search for “{word}”', { word: at.all.q }))),
    message ? section(t('Message'), null, rows(t('Message'), [message])) : null,
    names(t('Topics'), topics, topicLink),
    names(t('Groups'), groups, groupLink),
    topics.length || groups.length || message
      ? null
      : nothing(t('No topic, group or message id is like this.'), h('span', {}, t('Keys and texts are looked for within a topic:'), ' ', link(address('messages', '', { q: at.all.q }), t('Messages')))),
  ],
};
