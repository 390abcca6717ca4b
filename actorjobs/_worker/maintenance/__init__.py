"""Periodic work: rescue, expiry, retention and watchdogs."""
