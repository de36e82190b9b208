"""Backup, restore and mirroring of a cluster's messages, topics, consumer groups and offsets.

Everything goes through the client and the admin library, so either side may be trimq or Apache RocketMQ.

- `cluster`: reading and creating a cluster's metadata
- `catalog`: accounts, subscriptions, schedules and savepoints, which only trimq has
- `destination`: the mapping from source queues to destination queues
- `archive`: the file format of a backup
- `save`: backing up a cluster to files
- `restore`: restoring a backup into an empty cluster
- `mirror`: continuously copying a running cluster to another, until the cutover
"""
