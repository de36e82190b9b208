"""Idempotency keys: a second send with a key returns the receipts of the first (decision 0034)."""
