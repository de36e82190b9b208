// Lets the site's search box take a question, such as "how do I migrate?".
//
// The theme treats every word as a prefix, so "I" matches "identity" and "migrate" misses "migrating". A word with a
// boost, `word^1`, is stemmed instead, and stop words then match nothing. The last word is also kept as a prefix, since
// it may be incomplete. Queries that use search operators are left unchanged.
{
  const QUERY = 2; // the type of the theme's message to its search worker
  const post = Worker.prototype.postMessage;

  const stemmed = (query) => {
    if (/["*^~+]|(^|\s)-|\p{sc=Han}/u.test(query)) return query;
    const words = query.match(/[\p{L}\p{N}_]+/gu) ?? [];
    const prefix = query.match(/[\p{L}\p{N}_]{3,}$/u) ?? [];
    return [...words.map((word) => `${word}^1`), ...prefix].join(' ');
  };

  Worker.prototype.postMessage = function (message, ...rest) {
    const isQuery = message?.type === QUERY && typeof message.data === 'string';
    return post.call(this, isQuery ? { ...message, data: stemmed(message.data) } : message, ...rest);
  };
}
