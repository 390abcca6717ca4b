"""The behavior of durable handlers."""
