"""Create the exporters that the `OTEL_*` environment variables select."""

from __future__ import annotations

import logging
import os
import re
from importlib.metadata import entry_points
from typing import Any, Final
from urllib.parse import urlsplit

logger = logging.getLogger("actorjobs.telemetry")

GRPC_PORT: Final = 4317
HTTP_PORT: Final = 4318

_GRPC: Final = "grpc"
_HTTP: Final = "http/protobuf"
_OTLP_EXPORTERS: Final = {_GRPC: "otlp_proto_grpc", _HTTP: "otlp_proto_http"}


def list_requested_exporters(signal: str) -> list[str]:
    """Return the names of the exporters that the environment selects for a signal."""
    default = "otlp" if _read_otlp_setting(signal, "ENDPOINT") else "none"
    requested = _read(f"OTEL_{signal}_EXPORTER") or default
    return [name for name in (part.strip() for part in requested.split(",")) if name and name.lower() != "none"]


def create_exporters(signal: str) -> list[Any]:
    """Create the requested exporters, logging and skipping any that fail."""
    exporters: list[Any] = []
    for name in list_requested_exporters(signal):
        try:
            exporters.append(_create_exporter(signal, name.lower()))
        except ModuleNotFoundError:
            raise
        except Exception as error:
            logger.warning("Failed to create exporter %r for %s: %s: %s", name, signal, type(error).__name__, error)
    return exporters


def _create_exporter(signal: str, name: str) -> Any:
    options: dict[str, str] = {}
    if name == "otlp":
        name = _OTLP_EXPORTERS[choose_protocol(signal)]
    if name == _OTLP_EXPORTERS[_HTTP] and _read_otlp_setting(signal, "ENDPOINT"):
        options["endpoint"] = build_http_url(signal)
    if name == "prometheus":
        raise ValueError("The 'prometheus' exporter is not supported. Use `actorjobs worker --metrics-port` instead.")
    if signal == "metrics" and not (_read("OTEL_METRICS_EXPORTER") or _read("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT")):
        _NoMetricsFilter().install()
    for entry_point in entry_points(group=f"opentelemetry_{signal}_exporter"):
        if entry_point.name.lower() == name:
            return entry_point.load()(**options)
    if name.startswith("otlp"):
        raise ModuleNotFoundError(name=f"the exporter {name!r}")
    raise ValueError("No exporter with this name is installed.")


def choose_protocol(signal: str) -> str:
    """Return a signal's configured OTLP protocol, or infer it from the endpoint."""
    protocol = _read_otlp_setting(signal, "PROTOCOL").lower()
    if not protocol:
        return _HTTP if _is_http(_read_otlp_setting(signal, "ENDPOINT")) else _GRPC
    if protocol not in _OTLP_EXPORTERS:
        raise ValueError(f"OTEL_EXPORTER_OTLP_PROTOCOL must be 'grpc' or 'http/protobuf', got {protocol!r}.")
    return protocol


def _is_http(endpoint: str) -> bool:
    url = urlsplit(endpoint)
    if url.scheme not in ("http", "https"):  # gRPC has other targets, such as `host:4317` and `unix:///path`.
        return endpoint.endswith(f":{HTTP_PORT}")
    return url.port == HTTP_PORT or (url.port != GRPC_PORT and url.path not in ("", "/"))


def build_http_url(signal: str) -> str:
    """Return the URL to which a signal is posted.

    The SDK appends the signal's path to the general endpoint even if that has one, and
    never to the signal's own endpoint. Either would make a copied URL fail with a 404.

    Raises:
        ValueError: The endpoint has no scheme.
    """
    url = urlsplit(_read_otlp_setting(signal, "ENDPOINT"))
    if url.scheme not in ("http", "https"):
        raise ValueError("An OTLP/HTTP endpoint must start with http:// or https://.")
    if _read(f"OTEL_EXPORTER_OTLP_{signal}_ENDPOINT"):
        is_complete = url.path not in ("", "/") or _read_otlp_setting(signal, "PROTOCOL")
        if is_complete:
            return url.geturl()
    prefix = re.sub(r"/v1/(traces|metrics|logs)$", "", url.path.rstrip("/"))
    return url._replace(path=f"{prefix}/v1/{signal}").geturl()


def _read_otlp_setting(signal: str, setting: str) -> str:
    return _read(f"OTEL_EXPORTER_OTLP_{signal}_{setting}") or _read(f"OTEL_EXPORTER_OTLP_{setting}")


def _read(variable: str) -> str:
    return os.environ.get(variable.upper(), "").strip()


class _NoMetricsFilter(logging.Filter):
    """A filter that replaces the errors from a backend without metrics with one notice.

    The general endpoint enables metrics too, but Jaeger and Tempo take only traces. The
    exporters reveal the status only in their log records. Exports continue, because a
    proxy may also answer 404 while the collector behind it restarts.
    """

    def __init__(self) -> None:
        super().__init__()
        self._has_logged = False

    def install(self) -> None:
        for module in ("grpc.exporter", "http.metric_exporter"):
            logging.getLogger(f"opentelemetry.exporter.otlp.proto.{module}").addFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        arguments = record.args or ()
        is_unimplemented = any(getattr(argument, "name", None) == "UNIMPLEMENTED" for argument in arguments)
        # The gRPC exporters of all signals share one logger.
        if not (404 in arguments or (is_unimplemented and "metrics" in arguments)):
            return True
        if not self._has_logged:
            self._has_logged = True
            logger.info(
                "The OTLP endpoint does not accept metrics. To stop sending them, set OTEL_METRICS_EXPORTER=none."
            )
        return False
