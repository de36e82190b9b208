"""The store of one replica: the CommitLog and everything that is derived from it.

It has no knowledge of replication or the network. The entry point is `message_store.open_message_store`.
"""
