"""Static analysis of durable handlers, for `actorjobs check` and a worker's startup."""
