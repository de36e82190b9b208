"""Where a consumer group stands in a queue: its offset, leases and hold, and their resets, copies and recovery."""
