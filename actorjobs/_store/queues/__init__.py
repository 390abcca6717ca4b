"""Queue settings, queue depth, the tenants' backlogs, and the worker's poll."""
