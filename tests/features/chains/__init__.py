"""Chains and their handles."""
