"""Text, charts and timelines. Knows nothing about requests."""
