"""Options for jobs, dispatches, and queues, with their validation."""
