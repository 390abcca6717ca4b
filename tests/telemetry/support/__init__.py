"""Collectors, applications and readers for these tests."""
