"""The processes behind `actorjobs worker`."""
