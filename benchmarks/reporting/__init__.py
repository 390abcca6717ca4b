"""Sampling, reports and plots."""
