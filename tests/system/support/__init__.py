"""Fleets, servers and the checker."""
