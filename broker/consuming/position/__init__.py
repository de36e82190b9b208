"""Where a consumer group stands in a queue: its offset, leases and hold, and how they are reset, copied and recovered."""
