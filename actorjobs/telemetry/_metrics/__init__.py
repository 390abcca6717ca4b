"""Metric definitions and instruments."""
