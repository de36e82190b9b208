"""Idempotency keys: a second send with a key returns the receipts of the first (docs/decisions/0034)."""
