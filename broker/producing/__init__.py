"""Getting messages in: the produce pipeline, sends and replies."""
