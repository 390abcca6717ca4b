"""Concurrency limits, rate limits and ordering."""
