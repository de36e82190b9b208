// The results of the search box in the header.

import { h } from './dom.js';
import { foundTable } from './jobs.js';
import { messageTable } from './messages.js';
import { address, groupLink, heading, link, nothing, section, shell, topicLink } from './parts.js';
import { t } from './words.js';

const names = (page, title, all, to, at) =>
  all.length ? section(title, link(address(page, '', { q: at.all.q }), t('Show all as a table')), h('ul.names', {}, all.map((name) => h('li', { key: name }, to(name))))) : null;

export default {
  every: 10000,
  title: (at) => at.all.q ?? t('Search'),
  feed: (at) => ['search', at.all],
  command: (at, data) => (data?.message ? shell('message show {id} --topic {topic}', data.message) : shell('topic list')),
  view: ({ topics, groups, message, jobs }, at) => [
    heading(null, t('Search for “{word}”', { word: at.all.q })),
    jobs.length ? section(t('Jobs'), null, foundTable(jobs)) : null,
    message ? section(t('Message'), null, messageTable(t('Message'), [message])) : null,
    names('topics', t('Topics'), topics, topicLink, at),
    names('groups', t('Consumer groups'), groups, groupLink, at),
    topics.length || groups.length || message || jobs.length
      ? null
      : nothing(t('No job, topic, consumer group or message ID matches.'), h('span', {}, t('To search by key or body, choose a topic:'), ' ', link(address('messages', '', { q: at.all.q }), t('Messages')))),
  ],
};
