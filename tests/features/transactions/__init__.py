"""Dispatching in the application's transaction."""
