"""Traces, metrics and logs. Only this package uses the API of OpenTelemetry, and only `setup` uses its SDK."""

__all__: list[str] = []
