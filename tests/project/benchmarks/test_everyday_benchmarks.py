"""Test that the everyday benchmarks run, count correctly and reject broken setups."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace

import psycopg
import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from benchmarks.everyday.__main__ import build_rows, measure
from benchmarks.everyday.collector import Collector
from benchmarks.everyday.deployment import ACTORJOBS, HUEY, Deployment, System, deploy
from benchmarks.everyday.wire import StatementCounter
from benchmarks.everyday.workloads import WORKLOADS, Size, Turns, Workload, duplicates, production, progress
from benchmarks.harness import servers
from benchmarks.harness.delay import in_background
from benchmarks.harness.plan import ROOT
from benchmarks.harness.trial import TrialFailed
from benchmarks.systems import POSTGRESQL, SQLITE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks read /proc")

EARLIER = replace(ACTORJOBS, name="abc1234", build="abc1234")


@pytest.fixture
def local_postgres(postgres_server: str) -> None:
    """Require a PostgreSQL server whose CPU time can be measured."""
    if servers.process(POSTGRESQL) is None:
        pytest.skip("the PostgreSQL process is not visible")


def test_systems_alternate_and_a_failed_check_discards_earlier_turns() -> None:
    order: list[System] = []

    def turns(system: System, size: Size) -> Turns:
        for value in (1.0, 9.0, 2.0):
            order.append(system)
            yield {"ms": value}
        if system is HUEY:
            raise TrialFailed("A run is missing.")

    assert measure(Workload("test", turns, SQLITE), [ACTORJOBS, HUEY], Size(1, 1.0)) == {ACTORJOBS: {"ms": 2.0}}
    assert order == [ACTORJOBS, HUEY, HUEY, ACTORJOBS, ACTORJOBS, HUEY]


def test_rows_have_the_ratio_and_the_peers() -> None:
    results = {ACTORJOBS: {"MB": 300.0, "s": 1.5}, EARLIER: {"MB": 1200.0}, HUEY: {"MB": 48.25}}
    assert list(build_rows("test", results, EARLIER)) == [
        ["test", "MB", "300", "1,200", "0.25", "Huey 48.2"],
        ["test", "s", "1.5", "-", "-", "-"],
    ]


def test_proxy_counts_each_statement_once(postgres_server: str) -> None:
    with (
        in_background(StatementCounter(postgres_server)) as proxy,
        psycopg.connect(proxy.url, autocommit=True) as connection,
    ):
        with connection.transaction():
            connection.execute("SELECT repeat('C', 100000) FROM generate_series(1, %s::integer)", [3])
        assert proxy.statements == 3
        connection.execute("SELECT 1; SELECT 2")
        assert proxy.statements == 5


def test_proxy_counts_one_round_trip_for_statements_that_are_sent_together(postgres_server: str) -> None:
    with (
        in_background(StatementCounter(postgres_server)) as proxy,
        psycopg.connect(proxy.url, autocommit=True) as connection,
    ):
        before = proxy.round_trips
        connection.execute("SELECT repeat('C', 100000); SELECT 2")
        connection.execute("SELECT 3")
        assert proxy.round_trips - before == 2


def test_a_trace_counts_only_with_a_producer_and_a_successful_consumer() -> None:
    error = Status(code=Status.STATUS_CODE_ERROR)
    with Collector() as collector:
        collector.record(Span(trace_id=b"a", kind=Span.SPAN_KIND_PRODUCER))
        collector.record(Span(trace_id=b"a", kind=Span.SPAN_KIND_CONSUMER, status=error))
        collector.record(Span(trace_id=b"b", kind=Span.SPAN_KIND_CONSUMER))
        assert collector.count_traces() == 0
        collector.record(Span(trace_id=b"b", kind=Span.SPAN_KIND_PRODUCER))
        assert collector.count_traces() == 1


@pytest.mark.long
def test_logs_that_are_not_stored_fail_verification(
    local_postgres: None, rabbitmq_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_without_logs(deployment: Deployment, command: str, **options: str) -> str:
        if command == "count_results":
            deployment.query("UPDATE actorjobs_attempts SET log = NULL")
        return run(deployment, command, **options)

    run = Deployment.run
    monkeypatch.setattr(Deployment, "run", run_without_logs)
    with pytest.raises(TrialFailed, match="Expected 9 results, got 0"):
        list(production(ACTORJOBS, Size(1, 0.01)))


@pytest.mark.long
def test_a_lost_progress_report_fails_verification(local_postgres: None, monkeypatch: pytest.MonkeyPatch) -> None:
    def expect_another_report(deployment: Deployment, command: str, **options: str) -> str:
        return run(deployment, command, reports=deployment.settings.reports + 1, **options)

    run = Deployment.run
    monkeypatch.setattr(Deployment, "run", expect_another_report)
    with pytest.raises(TrialFailed, match="Expected 2 results, got 0"):
        list(progress(ACTORJOBS, Size(1, 0.01)))


@pytest.mark.long
@pytest.mark.parametrize("ordered", [False, True])
def test_each_limited_queue_has_its_own_limit(ordered: bool) -> None:
    system = replace(ACTORJOBS, suite="everyday_limits")
    with deploy(system, SQLITE, limited_queues=8, is_ordered=ordered) as deployment:
        deployment.request(deployment.start("limited"), 8)
        assert len(deployment.query("SELECT DISTINCT queue FROM actorjobs_runs")) == 8
        assert len(deployment.query("SELECT DISTINCT partition_key FROM actorjobs_runs")) == 8


@pytest.mark.long
def test_a_run_that_is_performed_twice_fails_verification() -> None:
    with deploy(ACTORJOBS, SQLITE) as deployment:
        client = deployment.start("plain")
        deployment.request(client, 1)
        deployment.dispatched = 0
        deployment.request(client, 1)
        deployment.dispatched = 2
        with pytest.raises(TrialFailed, match="exactly once"):
            deployment.wait_until_succeeded(deployment.start_worker())


@pytest.mark.long
def test_duplicates_that_create_runs_fail_verification(local_postgres: None) -> None:
    with pytest.raises(TrialFailed, match="Expected the duplicates to leave one run"):
        list(duplicates("single", ACTORJOBS, Size(1, 0.02)))


@pytest.mark.long
def test_every_workload_runs(local_postgres: None, rabbitmq_server: str) -> None:
    command = [sys.executable, "-m", "benchmarks.everyday", "--repeat", "1", "--scale", "0.02"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    measured = {line.split()[1] for line in result.stdout.splitlines()[2:]}
    assert measured == {workload.name for workload in WORKLOADS}
