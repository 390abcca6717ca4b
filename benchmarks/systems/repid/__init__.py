"""Repid, which only the throughput suite measures."""
