"""Everyday workloads: single dispatches, process pools, storage, idling and cold starts."""
