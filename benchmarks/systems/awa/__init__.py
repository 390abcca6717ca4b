"""Awa, which only the throughput suite measures."""
