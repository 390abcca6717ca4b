"""Framework integrations, each installed with an extra of the same name."""

__all__: list[str] = []
