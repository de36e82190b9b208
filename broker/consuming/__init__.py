"""Getting messages out: subscriptions, pull, pop and lite topics; members, offsets, retries and the backlog."""
