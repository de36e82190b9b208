"""Consumers that pull queues and commit offsets, as push consumers do."""
