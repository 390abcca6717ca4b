"""Throughput and latency of the features."""
