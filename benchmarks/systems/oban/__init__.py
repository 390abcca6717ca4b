"""Oban, which only the throughput suite measures."""
