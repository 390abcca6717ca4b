"""Read-only queries: filters, pagination, history, statistics."""
