"""Concurrency limits, rate limits, circuit breakers and fair queueing."""
