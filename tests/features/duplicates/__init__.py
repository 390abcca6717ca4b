"""Idempotency keys, unique runs and their aliases."""
