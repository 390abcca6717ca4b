"""The management API: `runtime.runs`, `runtime.queues` and their siblings."""
