"""Pop consumption, which leases individual messages."""
