"""Runs that depend on, follow, or replace other runs."""
