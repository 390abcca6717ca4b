"""Follow runs as they change."""
