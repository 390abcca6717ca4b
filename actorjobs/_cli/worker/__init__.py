"""`actorjobs worker`."""
