"""Inject faults into job systems, and check what happens to their jobs."""
