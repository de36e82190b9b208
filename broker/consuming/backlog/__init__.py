"""What a consumer group has yet to process, for lag and for retention."""
