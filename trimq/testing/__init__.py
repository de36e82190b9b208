"""Test support: pytest fixtures (`fixtures`), and clusters of real processes for fault tests (`local_cluster`)."""

import trimq.servers  # noqa: F401  # must come first: the modules here import the servers
