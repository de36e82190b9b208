"""What a consumer group reads, and where it starts."""
