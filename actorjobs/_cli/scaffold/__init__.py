"""Scaffolding for new jobs: `actorjobs make`."""
