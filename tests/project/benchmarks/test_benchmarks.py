"""Test how the benchmarks record, aggregate and present results. Nothing is timed."""

from __future__ import annotations

import asyncio
import os
import socket
import string
import sys
import threading
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from benchmarks import peers
from benchmarks.harness import handlers
from benchmarks.harness.delay import delayed
from benchmarks.harness.environments import ENVIRONMENTS, is_installed, missing_reason
from benchmarks.harness.plan import ROOT, Message, Plan, ProduceRequest
from benchmarks.harness.presets import SYSTEMS, actorjobs_systems, reference_systems
from benchmarks.harness.presets import peers as all_peers
from benchmarks.harness.producer import produce
from benchmarks.harness.recorder import Recorder, Recording
from benchmarks.harness.workloads import WORKLOADS, Size, lateness, quantile
from benchmarks.reporting.machine import Cpu, find_listener
from benchmarks.reporting.plot import chart
from benchmarks.reporting.report import Measurement, Report, format_ratio, format_values, render, table
from benchmarks.systems import POSTGRESQL, RABBITMQ

REFERENCE = "actorjobs rabbitmq+postgresql"


@pytest.fixture
def plan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Plan:
    plan = Plan(directory=str(tmp_path), name="bench-1", store=None, broker=None, concurrency=100)
    for name, value in plan.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(handlers, "_recorder", None)
    return plan


def test_recording_reads_what_recorders_wrote(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path)
    recording = Recording(tmp_path)
    assert recording.count() == 0
    assert recording.runs() == []
    recorder.finished(20.0, due_at=19.5)
    recorder.finished(10.0)
    assert recording.count() == 2
    first, second = recording.runs()
    assert (first.started, first.due_at) == (10.0, 0.0)
    assert second.lateness == 0.5
    assert second.finished > 0


def test_handlers_record_their_runs(plan: Plan) -> None:
    async def perform() -> None:
        for message in (Message("noop", 0, 0.0), Message("io", 1, 0.0), Message("latency", 2, 7.0)):
            await handlers.ASYNC[message.job](**message.arguments)

    asyncio.run(perform())
    runs = Recording(Path(plan.directory)).runs()
    assert [run.due_at for run in runs] == [0.0, 0.0, 7.0]
    assert all(run.started <= run.finished for run in runs)


def test_threads_share_a_recorder(plan: Plan) -> None:
    threads = 8
    barrier = threading.Barrier(8)

    def perform() -> None:
        barrier.wait()
        handlers.BLOCKING["noop"](**Message("noop", 0, 0.0).arguments)

    with ThreadPoolExecutor(threads) as pool:
        for _ in range(threads):
            pool.submit(perform)
    assert Recording(Path(plan.directory)).count() == len(Recording(Path(plan.directory)).runs()) == threads


def test_retry_handler_fails_once_and_is_due_a_second_later(plan: Plan) -> None:
    message = Message("retry", 3, 0.0)
    with pytest.raises(handlers.PlannedFailure):
        handlers.BLOCKING["retry"](**message.arguments)
    recording = Recording(Path(plan.directory))
    assert recording.count() == 0
    handlers.BLOCKING["retry"](**message.arguments)
    assert recording.runs()[0].due_at == handlers.recorder().failed_at(3) + handlers.RETRY_SECONDS


def test_plan_is_passed_through_the_environment(plan: Plan) -> None:
    assert Plan.current() == plan
    with pytest.raises(RuntimeError, match="broker"):
        _ = plan.server
    with pytest.raises(RuntimeError, match="database"):
        _ = plan.database


class FakeSender:
    def __init__(self) -> None:
        self.sent: list[Message] = []
        self.calls = 0
        self.max_in_flight = 0
        self._in_flight = 0

    async def send(self, message: Message) -> None:
        self._in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self._in_flight)
        await asyncio.sleep(0)
        self._in_flight -= 1
        self.sent.append(message)

    async def send_many(self, messages: Sequence[Message]) -> None:
        self.calls += 1
        self.sent += messages


def test_producer_respects_the_in_flight_limit() -> None:
    sender = FakeSender()
    produced = asyncio.run(produce(sender, ProduceRequest(job="noop", count=50, in_flight=20)))
    assert sorted(message.index for message in sender.sent) == list(range(50))
    assert sender.max_in_flight == 20
    assert produced.seconds == produced.ended_at - produced.started_at >= 0


def test_producer_dispatches_in_bulk() -> None:
    sender = FakeSender()
    asyncio.run(produce(sender, ProduceRequest(job="noop", count=25, bulk=10)))
    assert (len(sender.sent), sender.calls) == (25, 3)


def test_paced_producer_dispatches_sequentially() -> None:
    sender = FakeSender()
    asyncio.run(produce(sender, ProduceRequest(job="latency", count=5, per_second=1000)))
    assert [message.index for message in sender.sent] == list(range(5))
    assert sender.max_in_flight == 1


def test_paced_producer_pauses_before_its_last_runs() -> None:
    sender = FakeSender()
    asyncio.run(produce(sender, ProduceRequest(job="latency", count=3, per_second=1e6, pauses=(0.02,))))
    _, previous, last = sender.sent
    assert last.due_at - previous.due_at > 0.019


def test_request_round_trips_through_json_with_the_same_delays() -> None:
    request = ProduceRequest(job="latency", count=100, delays=(4.0, 6.0))
    decoded = ProduceRequest.from_json(request.to_json())
    delays = [message.delay for message in decoded.messages()]
    assert delays == [message.delay for message in request.messages()]
    assert all(delay is not None and 4.0 <= delay <= 6.0 for delay in delays)


def test_quantiles_and_early_starts() -> None:
    assert quantile([1.0, 2.0, 3.0, 4.0], 0.5) == 2.0
    assert quantile([1.0], 0.99) == 1.0
    results = lateness([5.0, -3.0, -0.5, 8.0])
    assert results == {"p50 ms": -0.5, "p90 ms": 8.0, "p99 ms": 8.0, "max ms": 8.0, "early": 1.0}


def test_slow_systems_get_fewer_runs() -> None:
    assert Size(runs=1000).runs_for(SYSTEMS["saq"]) == 150
    assert Size(runs=1).runs_for(SYSTEMS["saq"]) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks read /proc")
def test_listener_is_found_by_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert find_listener(server.getsockname()[1]) == os.getpid()
        port = server.getsockname()[1]
    assert find_listener(port) is None


def test_cpu_since_subtracts_an_earlier_reading() -> None:
    assert Cpu(5.0, 3.0, 1.0).since(Cpu(1.0, 1.0, 1.0)) == Cpu(4.0, 2.0, 0.0)


def make_report(*measured: Measurement) -> Report:
    machine = {"cores": 2, "python": "3.11", "system": "Linux", "load": [0.1, 0.1, 0.1]}
    return Report("2026-01-01 00:00 UTC", machine, 3, list(measured))


@pytest.fixture
def report() -> Report:
    drains = {REFERENCE: (8000.0, 9000.0, 10000.0), "taskiq": (3000.0, 4500.0, 4600.0), "dramatiq 1x8": (8500.0,)}
    measured = [
        Measurement(system, "noop", repeat, {"drain/s": rate, "dispatch/s": 2 * rate, "end to end/s": rate / 2})
        for system, rates in drains.items()
        for repeat, rate in enumerate(rates, 1)
    ]
    failed = Measurement("taskiq", "io", 1, {}, "two\nlines")
    report = make_report(*measured, failed)
    report.skipped["oban"] = "it needs a newer Python"
    return report


def test_medians_and_ratios(report: Report) -> None:
    assert report.median(REFERENCE, "noop", "drain/s") == 9000.0
    assert report.ratio("taskiq", "noop", "drain/s") == 0.5
    assert report.ratio(REFERENCE, "noop", "drain/s") is None
    assert report.ratio("celery prefork 2", "noop", "drain/s") is None


def test_values_are_formatted_with_their_range() -> None:
    assert format_values([1200.0, 1000.0, 1500.0], 0) == "1,200 (1,000\N{EN DASH}1,500)"
    assert format_values([1.25], 1) == "1.2"
    assert format_values([], 0) == "-"


def test_ratios_within_25_percent_are_marked_equal() -> None:
    assert format_ratio(0.5) == "0.50"
    assert format_ratio(0.9) == "0.90, equal"
    assert format_ratio(1.3) == "1.30"
    assert format_ratio(0.0042) == "0.0042"
    assert format_ratio(250.0) == "250"


def test_table_pads_its_columns() -> None:
    lines = table(["a", "long head"], [["cell", "1"]]).splitlines()
    assert lines == ["| a    | long head |", "| ---- | --------- |", "| cell | 1         |"]


def test_report_includes_results_skips_and_failures(report: Report) -> None:
    text = render(report)
    assert "9,000†" in text
    assert "4,500† (0.50)" in text
    assert "8,500 (0.94, equal)" in text
    assert f"- Every run and attempt: {REFERENCE}" in text
    assert "oban: skipped, it needs a newer Python" in text
    assert "taskiq, io, repeat 1: failed, two lines" in text
    assert "Differences under 25% count as equal." in text


def test_report_round_trips_through_a_file(report: Report, tmp_path: Path) -> None:
    path = tmp_path / "report.json"
    path.write_text(report.to_json(), encoding="utf-8")
    assert Report.load(path) == report


def test_chart_is_well_formed_with_one_bar_per_system(report: Report) -> None:
    root = ElementTree.fromstring(chart(report))
    namespace = "{http://www.w3.org/2000/svg}"
    assert root.tag == f"{namespace}svg"
    background = 1
    bars = 3
    assert len(root.findall(f"{namespace}rect")) == background + bars
    texts = [text.text for text in root.iter(f"{namespace}text")]
    assert texts.index(REFERENCE) < texts.index("4,500") < texts.index("dramatiq 1x8") < texts.index("taskiq")


def test_chart_rejects_an_empty_report() -> None:
    with pytest.raises(ValueError, match="no results for the noop workload"):
        chart(make_report())


def test_tables_go_between_the_markers() -> None:
    text = "before\n<!-- table -->\nold\n<!-- end of table -->\nafter\n"
    new = peers.replace_tables(text, "new")
    assert new == "before\n<!-- table -->\n\nnew\n\n<!-- end of table -->\nafter\n"
    assert peers.replace_tables(new, "new") == new
    with pytest.raises(ValueError, match="table markers are missing"):
        peers.replace_tables("nothing here", "new")


@pytest.mark.parametrize("round_trip_ms", [0.0, 5.0])
def test_write_fills_the_readme_and_charts_only_local_results(
    round_trip_ms: float, report: Report, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    readme = tmp_path / "README.md"
    readme.write_bytes(peers.README.read_bytes())
    monkeypatch.setattr(peers, "README", readme)
    monkeypatch.setattr(peers, "CHART", tmp_path / "speed.svg")
    report = replace(report, round_trip_ms=round_trip_ms)
    peers.write(report)
    assert render(report) in readme.read_text(encoding="utf-8")
    assert peers.CHART.exists() == (round_trip_ms == 0)


def test_proxy_delays_a_round_trip() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        delayed(f"tcp://127.0.0.1:{server.getsockname()[1]}", 50) as url,
        socket.create_connection(("127.0.0.1", urlsplit(url).port or 0)) as client,
        server.accept()[0] as accepted,
    ):
        started = time.monotonic()
        client.sendall(b"x")
        accepted.sendall(accepted.recv(1))
        assert client.recv(1) == b"x"
        assert time.monotonic() - started > 0.049


@pytest.mark.parametrize("name", SYSTEMS)
def test_presets_are_complete(name: str) -> None:
    system = SYSTEMS[name]
    assert (ROOT / "benchmarks" / "systems" / system.module / "throughput.py").is_file()
    assert system.environment is None or system.environment in ENVIRONMENTS
    assert system.store or system.broker
    assert system.unsupported <= WORKLOADS.keys()
    assert 0 < system.share <= 1
    assert system.reference in SYSTEMS
    placeholders = {"adapter", "processes", "concurrency", "name"}
    used = {field for _, field, _, _ in string.Formatter().parse(system.worker) if field}
    assert used <= placeholders


def test_presets_cover_stores_and_brokers() -> None:
    assert {(system.store, system.broker) for system in actorjobs_systems(1)} == {
        (store, broker) for store in ("sqlite", POSTGRESQL, "mariadb") for broker in (None, RABBITMQ)
    }
    assert len(actorjobs_systems(2)) == len(actorjobs_systems(1))
    assert {system.environment for system in all_peers()} | {
        "dbos",
        "huey",
        "faststream-otel",
        "celery-batches",
        "celery-redis",
    } == set(ENVIRONMENTS)
    references = {system.reference for system in all_peers()}
    assert references == {system.name for system in reference_systems()}


def test_every_requirement_has_lower_and_upper_bounds() -> None:
    for environment in ENVIRONMENTS.values():
        assert all(">=" in requirement and ",<" in requirement for requirement in environment.requirements)


def test_missing_environment_reports_the_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.harness.environments.DIRECTORY", tmp_path)
    assert not is_installed("oban")
    assert "--install" in missing_reason("oban")
    (tmp_path / "oban").mkdir()
    (tmp_path / "oban" / "failed.txt").write_text("no such version", encoding="utf-8")
    assert "no such version" in missing_reason("oban")
