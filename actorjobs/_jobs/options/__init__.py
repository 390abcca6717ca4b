"""The options of jobs, dispatches and queues, and their validation."""
