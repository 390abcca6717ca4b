"""Perform handlers in the calling process, without a worker or a store."""
