"""Configure the OpenTelemetry SDK for processes such as `actorjobs worker`.

The library itself only uses the providers that the application has configured. This
module never replaces an existing provider, so
`opentelemetry-instrument actorjobs worker` works too.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import secrets
import socket
import threading
import time
from collections.abc import Callable, Sequence
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Any, Final, Self

from opentelemetry import metrics, trace

from actorjobs.telemetry import _conventions as names
from actorjobs.telemetry._metrics.baseline import register_flushes

if TYPE_CHECKING:
    from opentelemetry.sdk.metrics.export import MetricReader
    from opentelemetry.sdk.resources import Resource

__all__ = ["Telemetry", "configure"]

logger = logging.getLogger("actorjobs.telemetry")

FLUSH_SECONDS: Final = 5.0
"""The time that an exiting process waits for spans and metrics to be exported."""

_PROTOCOLS: Final = {"grpc": "otlp_proto_grpc", "http/protobuf": "otlp_proto_http"}

_INSTANCE_SUFFIX: Final = secrets.token_hex(4)
"""A random part of the instance ID, because containers can share a hostname and a PID."""

MISSING_EXPORTER: Final = "OTEL_* variables enable telemetry, but %s is not installed. Install actorjobs[otel]."


class Telemetry:
    """A handle for the providers that `configure` installed.

    Call `close` before the process exits, or use the handle as an async context
    manager.
    """

    def __init__(self, shutdowns: Sequence[Callable[[], object]]) -> None:
        self._shutdowns = shutdowns

    def __bool__(self) -> bool:
        """Return whether any provider was installed."""
        return bool(self._shutdowns)

    def close(self, seconds: float = FLUSH_SECONDS) -> bool:
        """Flush the pending spans and metrics, and shut down the providers.

        This method blocks. In async code, use `async with` instead.

        Args:
            seconds: The maximum time to wait.

        Returns:
            `True` if the shutdown completed in time.
        """
        threads = [threading.Thread(target=shutdown, daemon=True, name="telemetry") for shutdown in self._shutdowns]
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + seconds
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        return not any(thread.is_alive() for thread in threads)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        """Call `close` in a thread, and log a warning if it times out."""
        if self and not await asyncio.to_thread(self.close):
            logger.warning("Timed out exporting the last spans and metrics")


def configure(*, service_name: str = names.SCOPE, readers: Sequence[MetricReader] = ()) -> Telemetry:
    """Configure tracing and metrics from the `OTEL_*` environment variables.

    A provider is installed only if an OTLP endpoint, an exporter or a metric reader is
    specified, no provider exists yet, and `OTEL_SDK_DISABLED` is not `true`. A missing
    exporter or an invalid setting logs a warning instead of raising, because a worker
    can run without telemetry. The OTLP exporters require `actorjobs[otel]`.

    Exporters use threads, so call this function in each process after forking.

    Args:
        service_name: The default `service.name`. `OTEL_SERVICE_NAME` and
            `OTEL_RESOURCE_ATTRIBUTES` take precedence.
        readers: Metric readers to use in addition to the configured exporters.

    Returns:
        A handle for flushing the providers. It is falsy if none was installed.

    Example:
        ```python
        async with configure(service_name="shop"), runtime:
            ...
        ```
    """
    return _set_up(lambda: _set_up_traces(service_name), lambda: _set_up_metrics(service_name, readers))


def configure_child(service_name: str) -> Telemetry:
    """Configure tracing, but not metrics, in a worker's child process."""
    return _set_up(lambda: _set_up_traces(service_name))


def build_instance_variables() -> dict[str, str]:
    """Return environment variables that make a configured `service.instance.id` unique.

    Processes that share an ID would overwrite each other's series. The parent must set
    the variables, because `opentelemetry-instrument` reads them as the interpreter starts.
    """
    attributes = os.environ.get("OTEL_RESOURCE_ATTRIBUTES")
    if not attributes:
        return {}
    pattern = r"(^|,)\s*service\.instance\.id\s*=[^,]*[^,\s]"
    return {"OTEL_RESOURCE_ATTRIBUTES": re.sub(pattern, rf"\g<0>:{secrets.token_hex(4)}", attributes)}


def current_service_name() -> str | None:
    """Return the service name if this module has configured tracing, or `None`."""
    return _service_name


_service_name: str | None = None


def _set_up(*steps: Callable[[], list[Callable[[], object]]]) -> Telemetry:
    shutdowns: list[Callable[[], object]] = []
    if is_disabled():
        return Telemetry(shutdowns)
    for step in steps:
        try:
            shutdowns += step()
        except ModuleNotFoundError as error:
            logger.warning(MISSING_EXPORTER, error.name)
            break
        except Exception as error:
            logger.warning("Failed to set up telemetry: %s: %s", type(error).__name__, error)
    return Telemetry(shutdowns)


def is_disabled() -> bool:
    """Return whether `OTEL_SDK_DISABLED` disables telemetry."""
    return os.environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"


def _set_up_traces(service_name: str) -> list[Callable[[], object]]:
    if not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return []
    exporters = _create_exporters("traces")
    if not exporters:
        return []
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    provider = TracerProvider(resource=_create_resource(service_name), shutdown_on_exit=False)
    for exporter in exporters:
        provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    global _service_name
    _service_name = service_name
    return [provider.shutdown]


def _set_up_metrics(service_name: str, readers: Sequence[MetricReader]) -> list[Callable[[], object]]:
    if not type(metrics.get_meter_provider()).__module__.startswith("opentelemetry.metrics"):
        return []
    exporters = _create_exporters("metrics")
    if not (exporters or readers):
        return []
    from opentelemetry.sdk.metrics import MeterProvider
    from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader

    periodic = [PeriodicExportingMetricReader(exporter) for exporter in exporters]
    resource = _create_resource(service_name)
    provider = MeterProvider(resource=resource, metric_readers=[*readers, *periodic], shutdown_on_exit=False)
    metrics.set_meter_provider(provider)
    register_flushes(provider, [reader.force_flush for reader in periodic])
    return [provider.shutdown]


def _requested_exporters(signal: str) -> list[str]:
    """Return the names of the exporters that the environment selects for a signal."""
    endpoint_variable = f"OTEL_EXPORTER_OTLP_{signal.upper()}_ENDPOINT"
    has_endpoint = bool(os.environ.get(endpoint_variable) or os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT"))
    requested = os.environ.get(f"OTEL_{signal.upper()}_EXPORTER") or ("otlp" if has_endpoint else "none")
    return [name for name in (part.strip() for part in requested.split(",")) if name and name != "none"]


def _create_exporters(signal: str) -> list[Any]:
    """Create the requested exporters, logging and skipping any that fail."""
    exporters: list[Any] = []
    for name in _requested_exporters(signal):
        try:
            exporters.append(_create_exporter(signal, name))
        except ModuleNotFoundError:
            raise
        except Exception as error:
            logger.warning("Failed to create exporter %r for %s: %s: %s", name, signal, type(error).__name__, error)
    return exporters


def _create_exporter(signal: str, name: str) -> Any:
    """Create an exporter. `otlp` uses the configured protocol, or gRPC by default."""
    if name == "otlp":
        signal_protocol = os.environ.get(f"OTEL_EXPORTER_OTLP_{signal.upper()}_PROTOCOL")
        protocol = signal_protocol or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL") or "grpc"
        if protocol not in _PROTOCOLS:
            raise ValueError(f"OTEL_EXPORTER_OTLP_PROTOCOL must be 'grpc' or 'http/protobuf', got {protocol!r}.")
        name = _PROTOCOLS[protocol]
    if name == "prometheus":
        raise ValueError("The 'prometheus' exporter is not supported. Use `actorjobs worker --metrics-port` instead.")
    for entry_point in entry_points(group=f"opentelemetry_{signal}_exporter", name=name):
        return entry_point.load()()
    if name.startswith("otlp"):
        raise ModuleNotFoundError(name=f"the exporter {name!r}")
    raise ValueError("No exporter with this name is installed.")


def _create_resource(service_name: str) -> Resource:
    """Create the resource, giving precedence to attributes from the environment."""
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource

    defaults = {
        names.SERVICE_NAME: service_name,
        names.SERVICE_INSTANCE_ID: f"{socket.gethostname()}:{os.getpid()}:{_INSTANCE_SUFFIX}",
    }
    from_environment = OTELResourceDetector().detect().attributes
    return Resource.create({name: value for name, value in defaults.items() if name not in from_environment})
