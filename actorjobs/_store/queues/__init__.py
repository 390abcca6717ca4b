"""Queue settings, queue depth and the worker's poll."""
