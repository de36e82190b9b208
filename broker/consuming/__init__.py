"""Getting messages out. Each folder uses only those that are listed after it.

- `retries`: what becomes of a failed message. `lite`: pops of lite topics.
- `pop` and `push`: the two ways to read. Both hold their requests in `long_poll`.
- `jobs`: what has become of one message.
- `backlog`: what a group has yet to process.
- `position`: where it stands in a queue.
- `members`: its clients.
- `subscriptions`: what it reads, and where it starts.
"""
