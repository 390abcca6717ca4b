"""Explain a run, check a deployment, examine an installation."""
