"""Inject random faults into actorjobs workers and their servers under a mixed workload."""
