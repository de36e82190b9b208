"""Topics and their queues: reading, keys, copies of messages, compaction and retention."""
