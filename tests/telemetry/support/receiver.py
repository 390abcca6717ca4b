"""Run `rotel`, an OTLP collector that prints the spans, metrics or logs that it receives."""

from __future__ import annotations

import importlib.util
import re
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.ports import free_port


@dataclass
class Received:
    """A span that the receiver printed. `links` holds the IDs of the linked spans."""

    name: str
    trace_id: str
    span_id: str
    parent_id: str
    kind: str
    status: str
    service: str
    attributes: dict[str, str] = field(default_factory=dict[str, str])
    events: list[str] = field(default_factory=list[str])
    links: list[str] = field(default_factory=list[str])


@dataclass
class ReceivedLog:
    """A log record that the receiver printed."""

    body: str
    trace_id: str
    span_id: str


class Receiver:
    """A receiver that accepts spans, metrics and logs over gRPC and HTTP."""

    def __init__(self, log: Path, ports: dict[str, int]) -> None:
        self._log = log
        self._ports = ports

    def url(self, protocol: str) -> str:
        return f"http://127.0.0.1:{self._ports[protocol]}"

    def variables(self, protocol: str, *, metrics: bool = False) -> dict[str, str]:
        """Return the environment variables that make an SDK export to this receiver."""
        return {
            "OTEL_EXPORTER_OTLP_PROTOCOL": protocol,
            "OTEL_EXPORTER_OTLP_ENDPOINT": self.url(protocol),
            "OTEL_METRICS_EXPORTER": "otlp" if metrics else "none",
        }

    @property
    def metrics(self) -> set[str]:
        """The names of the received metrics."""
        parts = self._log.read_text().split("ResourceMetrics #")[1:]
        return {name for part in parts for name in re.findall(r"-> Name: ([\w.]+)", part)}

    def find_instance_ids(self, metric: str) -> set[str]:
        """Return the `service.instance.id` of each process that has exported a metric."""
        parts = [part for part in self._log.read_text().split("ResourceMetrics #") if f"-> Name: {metric}\n" in part]
        return {name for part in parts for name in re.findall(r"-> service\.instance\.id: Str\((.*)\)", part)}

    @property
    def logs(self) -> list[ReceivedLog]:
        pattern = r"^Body: Str\((.*?)\)$.*?^ +Trace ID +: ?(\w*)\n +Span ID +: ?(\w*)"
        parts = self._log.read_text().split("LogRecord #")[1:]
        matches = (re.search(pattern, part, re.MULTILINE | re.DOTALL) for part in parts)
        return [ReceivedLog(*match.groups()) for match in matches if match is not None]

    @property
    def spans(self) -> list[Received]:
        return [span for part in self._log.read_text().split("ResourceSpans #")[1:] for span in _parse_spans(part)]


def program() -> Path | None:
    """Return the path of the receiver's executable, if it is installed."""
    spec = importlib.util.find_spec("rotel")
    path = None if spec is None or spec.origin is None else Path(spec.origin).with_name("rotel-agent")
    return path if path is not None and path.exists() else None


@contextmanager
def receiving(directory: Path, signal_name: str = "traces") -> Iterator[Receiver]:
    """Run a receiver on free ports that prints "traces", "metrics" or "logs"."""
    ports = {"grpc": free_port(), "http/protobuf": free_port()}
    log = directory / "rotel.log"
    agent = program()
    assert agent is not None
    command = [str(agent), "start", "--pid-file", str(directory / "rotel.pid"), "--exporter", "blackhole"]
    command += ["--debug-log", signal_name, "--debug-log-verbosity", "detailed"]
    command += ["--otlp-grpc-endpoint", f"127.0.0.1:{ports['grpc']}"]
    command += ["--otlp-http-endpoint", f"127.0.0.1:{ports['http/protobuf']}"]
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            for port in ports.values():
                wait_for_port(port)
            yield Receiver(log, ports)
        finally:
            process.kill()


def wait_for_port(port: int, seconds: float = 60.0) -> None:
    deadline = time.monotonic() + seconds
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), timeout=1).close()
            return
        except OSError:
            assert time.monotonic() < deadline, f"Nothing is listening on port {port}."
            time.sleep(0.05)


def _parse_spans(part: str) -> Iterator[Received]:
    head, *bodies = re.split(r"^Span #\d+$", part, flags=re.MULTILINE)
    service = re.search(r"-> service\.name: Str\((.*)\)", head)
    for body in bodies:
        fields, _, links = body.partition("\nLinks:\n")
        fields, _, events = fields.partition("\nEvents:\n")
        yield Received(
            name=_value(fields, "Name"),
            trace_id=_value(fields, "Trace ID"),
            span_id=_value(fields, "ID"),
            parent_id=_value(fields, "Parent ID"),
            kind=_value(fields, "Kind").removeprefix("SPAN_KIND_"),
            status=_value(fields, "Status code").removeprefix("STATUS_CODE_"),
            service="" if service is None else service[1],
            attributes=dict(re.findall(r"^ +-> ([\w.]+): \w+\((.*)\)$", fields, re.MULTILINE)),
            events=re.findall(r"-> Name: (.*)", events),
            links=re.findall(r"-> ID: (\w+)", links),
        )


def _value(text: str, name: str) -> str:
    match = re.search(rf"^ +{name} +: ?(.*)$", text, re.MULTILINE)
    return "" if match is None else match[1].strip()
