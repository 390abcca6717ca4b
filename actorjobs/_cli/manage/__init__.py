"""Commands that inspect and manage runs, queues, and related resources."""
