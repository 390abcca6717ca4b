"""The fault checker catches seeded defects."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.faults import evidence
from benchmarks.faults.analysis import History, Outcome, analyze
from benchmarks.faults.evidence import EVIDENCE_FILE, POISON, Event, read_events, record
from benchmarks.faults.presets import SYSTEMS
from benchmarks.faults.report import RESULTS_PAGE, SUMMARY_PAGE, render_sections, update_page, update_summary
from benchmarks.faults.results import TARGETS, Result, Results, has_failed
from benchmarks.faults.scenarios import is_applicable
from benchmarks.harness.plan import ROOT

CLEAN = {"lost": 0, "duplicated": 0, "overlapping": 0, "interrupted": 0, "failed_dispatches": 0}


async def run_once(job: str) -> None:
    await evidence.perform(job, 0)


async def drop(job: str) -> None:
    pass


async def run_twice(job: str) -> None:
    evidence.perform_blocking(job, 0)
    evidence.perform_blocking(job, 0)


async def run_concurrently(job: str) -> None:
    await asyncio.gather(evidence.perform(job, evidence.TICK_SECONDS), evidence.perform(job, evidence.TICK_SECONDS))


async def cancel(job: str) -> None:
    task = asyncio.create_task(evidence.perform(job, 3600))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])


async def cancel_and_retry(job: str) -> None:
    await cancel(job)
    await run_once(job)


@pytest.mark.parametrize(
    ("defect", "expected"),
    [
        (run_once, {}),
        (drop, {"lost": 1}),
        (run_twice, {"duplicated": 1}),
        (run_concurrently, {"duplicated": 1, "overlapping": 1}),
        (cancel, {"lost": 1, "interrupted": 1}),
        (cancel_and_retry, {"interrupted": 1}),
    ],
)
async def test_seeded_defect_is_found_in_the_evidence_of_real_handlers(
    defect: Any, expected: dict[str, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for number, deliver in enumerate([run_once, defect, run_once]):
        record("send", f"job-{number}")
        record("accept", f"job-{number}")
        await deliver(f"job-{number}")
    events, _ = read_events(tmp_path / EVIDENCE_FILE)
    outcome = analyze(History(events), since=0, until=time.time())
    assert outcome.accepted == 3
    assert {name: getattr(outcome, name) for name in CLEAN} == CLEAN | expected


def dispatched(job: str, at: float = 0) -> list[Event]:
    return [Event("send", job, "-", "producer", at), Event("accept", job, "-", "producer", at)]


def executed(job: str, start: float, stop: float, last: evidence.Kind = "end") -> list[Event]:
    return [Event("start", job, str(start), "host", start), Event(last, job, str(start), "host", stop)]


@pytest.mark.parametrize(("last_tick", "overlapping"), [(10, 0), (18, 1)])
def test_ticks_reveal_the_overlap_of_a_handler_that_was_killed(last_tick: float, overlapping: int) -> None:
    history = History([*dispatched("a"), *executed("a", 1, last_tick, "tick"), *executed("a", 17, 20)])
    outcome = analyze(history, since=10, until=100, long_jobs=["a"])
    assert (outcome.overlapping, outcome.interrupted, outcome.duplicated, outcome.late) == (overlapping, 1, 0, 1)
    assert outcome.resume_seconds == 7


def test_resume_time_needs_every_long_job_and_follows_the_last() -> None:
    events = [event for job in "ab" for event in (*dispatched(job), *executed(job, 1, 10, "tick"))]
    events += executed("a", 11, 12)
    assert analyze(History(events), since=10, until=100, long_jobs="ab").resume_seconds is None
    events += executed("b", 14, 15)
    assert analyze(History(events), since=10, until=100, long_jobs="ab").resume_seconds == 4


def test_latest_start_counts_only_jobs_that_waited_for_the_recovery() -> None:
    events = [*dispatched("waiting"), *executed("waiting", 41, 42), *dispatched("new", 60), *executed("new", 61, 62)]
    assert analyze(History(events), since=30, until=100).latest_start_seconds == 11


def test_rejected_and_unanswered_dispatches_are_failed_but_not_lost() -> None:
    history = History([Event("send", "a", "-", "producer", 0), Event("reject", "a", "-", "producer", 1)])
    assert history.is_complete(100)
    history.add(Event("send", "b", "-", "producer", 0))
    assert not history.is_complete(100)
    outcome = analyze(history, since=0, until=100)
    assert (outcome.failed_dispatches, outcome.lost, outcome.longest_dispatch_seconds) == (2, 0, 100)


def test_poison_job_is_counted_apart_from_healthy_jobs() -> None:
    history = History([*dispatched(POISON), *executed(POISON, 1, 2, "tick"), *executed(POISON, 20, 21, "tick")])
    outcome = analyze(history, since=0, until=100)
    assert (outcome.poison_crashes, outcome.is_poison_active, outcome.lost, outcome.interrupted) == (2, False, 0, 0)
    assert analyze(history, since=0, until=30).is_poison_active


def test_partial_line_is_left_for_the_next_read(tmp_path: Path) -> None:
    path = tmp_path / EVIDENCE_FILE
    path.write_text("send a - host 1.0\naccept a - host 2")
    first, offset = read_events(path)
    path.write_text("send a - host 1.0\naccept a - host 2.5\n")
    assert [event.at for event in first + read_events(path, offset)[0]] == [1.0, 2.5]


def results_of(fault: str, system: str, *outcomes: Outcome | None, worker_exits: int = 3) -> Results:
    cells = [
        Result(fault=fault, system=system, run=run, outcome=outcome, worker_exits=worker_exits)
        for run, outcome in enumerate(outcomes, 1)
    ]
    systems = {system: {"label": system, "versions": {}, "settings": {}}}
    return Results(started_at="", machine={"python": "", "cores": 1}, systems=systems, cells=cells)


PASSING = replace(
    analyze(History(), since=0, until=0),
    resume_seconds=5.0,
    latest_start_seconds=10.0,
    poison_crashes=3,
    max_interruptions=2,
)


@pytest.mark.parametrize(
    ("fault", "miss"),
    [
        ("kill", {"resume_seconds": 5.1}),
        ("kill", {"overlapping": 1}),
        ("restart", {"resume_seconds": 10.1}),
        ("term", {"resume_seconds": None}),
        ("term", {"resume_seconds": 20.1}),
        ("term", {"lost": 1}),
        ("poison", {"max_interruptions": 3}),
        ("poison", {"is_poison_active": True}),
        ("database-long", {"interrupted": 1}),
        ("database-long", {"latest_start_seconds": 11.0}),
        ("database-long", {"latest_start_seconds": None}),
        ("database", {"failed_dispatches": 1}),
        ("database", {"duplicated": 1}),
    ],
)
def test_target_holds_only_if_every_run_meets_it(fault: str, miss: dict[str, Any]) -> None:
    [target] = [target for target in TARGETS if target.fault == fault]
    assert is_applicable(fault, SYSTEMS[target.system])
    assert target.holds(results_of(fault, target.system)) is None
    assert target.holds(results_of(fault, target.system, PASSING, PASSING))
    assert target.holds(results_of(fault, target.system, PASSING, replace(PASSING, **miss))) is False
    assert target.holds(results_of(fault, target.system, PASSING, None)) is False


def test_poison_target_limits_worker_exits() -> None:
    [target] = [target for target in TARGETS if target.fault == "poison"]
    assert target.holds(results_of("poison", target.system, PASSING, worker_exits=4)) is False


@pytest.mark.parametrize(
    ("fault", "system", "defect", "is_failure"),
    [
        ("kill", "actorjobs", {}, False),
        ("kill", "actorjobs", {"overlapping": 1}, True),
        ("partition", "actorjobs", {"overlapping": 1}, True),
        ("partition", "actorjobs-lease", {"overlapping": 1}, True),
        ("database-long", "actorjobs-wait", {"overlapping": 1}, True),
        ("partition", "actorjobs-continue", {"overlapping": 1}, False),
        ("partition", "actorjobs-sync", {"overlapping": 1}, False),
        ("database-outlasted", "actorjobs-sync", {"overlapping": 1}, True),
        ("freeze", "actorjobs", {"overlapping": 1}, False),
        ("freeze", "actorjobs", {"lost": 1}, True),
        ("database-long", "actorjobs-continue", {"latest_start_seconds": None}, True),
        ("partition", "taskiq", {"overlapping": 1, "lost": 1}, False),
    ],
)
def test_checker_fails_only_for_a_broken_guarantee(
    fault: str, system: str, defect: dict[str, Any], is_failure: bool
) -> None:
    assert has_failed(results_of(fault, system, PASSING, replace(PASSING, **defect))) is is_failure


def test_checker_fails_if_a_cell_was_not_measured() -> None:
    assert has_failed(results_of("kill", "taskiq", None))


def test_saved_results_render_each_run(tmp_path: Path) -> None:
    path = tmp_path / "results.json"
    results_of("kill", "actorjobs", PASSING, replace(PASSING, resume_seconds=None), None).save(path)
    assert "| 5.0, never, error " in render_sections(Results.load(path))["kill"]
    path.write_text("[]")
    with pytest.raises(ValueError, match="Expected a file that --output wrote"):
        Results.load(path)


def test_new_results_replace_only_the_cells_that_are_measured_again() -> None:
    earlier = results_of("kill", "taskiq", PASSING)
    earlier.cells += results_of("kill", "actorjobs", PASSING).cells + results_of("term", "actorjobs", PASSING).cells
    results = results_of("kill", "actorjobs")
    results.inherit(earlier, ["kill"])
    assert [(cell.fault, cell.system) for cell in results.cells] == [("kill", "taskiq"), ("term", "actorjobs")]
    assert list(results.systems) == ["actorjobs", "taskiq"]


def test_published_tables_match_the_saved_results() -> None:
    results = Results.load(ROOT / "benchmarks" / "results" / "faults.json")
    page = RESULTS_PAGE.read_text(encoding="utf-8")
    assert all(section in page for section in render_sections(results).values())
    assert update_page(page, results) == page
    summary = SUMMARY_PAGE.read_text(encoding="utf-8")
    assert update_summary(summary, results) == summary
    killed = update_summary(summary, results_of("kill", "actorjobs", PASSING))
    assert "| ? s if it restarts, otherwise 5 s (? s with `lease=3`) |" in killed
    restarted = update_summary(summary, results_of("restart", "actorjobs", PASSING))
    assert "| 5 s if it restarts, otherwise ? s (? s with `lease=3`) |" in restarted
