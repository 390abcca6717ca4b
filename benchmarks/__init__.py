"""Benchmarks of actorjobs: alone, against its peers, and at scale. See README.md."""
