"""The clients in a consumer group: their heartbeats, filters, queue locks and assignments."""
