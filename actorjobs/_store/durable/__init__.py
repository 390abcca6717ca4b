"""The journals, messages and waits of durable runs."""
