"""The management API: `runtime.runs`, `runtime.queues` and so on."""
