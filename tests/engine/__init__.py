"""Dispatch, claim, perform and settle."""
