"""Tracing, metrics and logging.

Only this package uses the OpenTelemetry API, and only `setup` uses the SDK.
"""

__all__: list[str] = []
