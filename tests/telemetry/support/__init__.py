"""Collectors, applications, and readers for the telemetry tests."""
