"""Static analysis of durable handlers, for `actorjobs check`."""
