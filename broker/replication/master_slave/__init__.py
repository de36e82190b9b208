"""Master-slave replication (`sync`, `async`), implemented as alternative rules for the Raft core.

The log, log matching by term boundaries, truncation, links, repair and installation are the same under every strategy
(package `raft`), and an epoch *is* a term. This package contains only the differences:

- `rules`: when an entry is committed, which replica may lead, and how many votes make a master. While a group changes
  its strategy, the old and the new rules both apply. No I/O.
- `master`: the master's duties: the in-sync set, RocketMQ's put statuses for producers, and admitting slaves.
- `suspect_log`: whether a replica's log can be trusted, and rewinding a store whose acknowledged tail was abandoned.

`broker.replication.promotion` lets an operator promote a slave to master, or change the group's strategy.
"""
