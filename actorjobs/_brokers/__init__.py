"""Notifiers that wake workers when a queue has work."""
