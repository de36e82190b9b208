"""What becomes of a message that has failed: a retry or a dead letter."""
