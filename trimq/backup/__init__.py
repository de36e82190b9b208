"""A cluster's messages, topics, consumer groups and offsets: into files, back, and over to another cluster.

Everything goes through the client and the admin library, so each side may be trimq or Apache's RocketMQ.

- `cluster`: what a cluster has beside its messages, read and made,
- `catalog`: accounts, subscriptions, schedules and cuts, which only trimq has,
- `destination`: where a source's queues are in the cluster that is filled,
- `archive`: the files of a backup,
- `save`: a cluster into files,
- `restore`: files into an empty cluster,
- `mirror`: a running cluster into another one, until the moment of the switch.
"""
