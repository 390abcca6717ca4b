"""Runtimes in web applications: one module for each framework, with an extra of the same name."""

__all__: list[str] = []
