"""The store, which keeps the durable record of runs."""
