"""Tenants and their isolation."""
