"""Where a consumer group stands: every way to start, hand over, count or copy a backlog."""
