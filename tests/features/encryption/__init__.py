"""Encryption at rest, and other ways to keep values secret."""
