"""Dispatching runs and events, and waiting for results."""
