"""Read-only queries: filters, pagination, history, error groups, statistics."""
