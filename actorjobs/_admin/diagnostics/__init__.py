"""Diagnostics for runs, deployments, and installations."""
