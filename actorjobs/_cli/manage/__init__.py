"""Commands that inspect and change runs, queues and their siblings."""
