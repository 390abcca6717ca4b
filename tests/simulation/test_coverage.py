"""Every option, admin action, and flag is simulated, or is listed here with a reason."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable
from functools import partial, wraps
from typing import Any

import pytest

import actorjobs as aj
from actorjobs import admin
from tests.simulation.application import get_release
from tests.simulation.databases import Sqlite
from tests.simulation.features import CHANGES, KINDS
from tests.simulation.invariants import INVARIANTS
from tests.simulation.scenarios import generate, parse_scenario
from tests.simulation.world import simulate
from tests.support import ROOT

NOT_SIMULATED = {
    "Affects only how a run is displayed, found, or traced.": "title display_fields tags meta trace",
    "Rejects a value without reading any state.": "max_size",
    "A child process can share neither the ledger nor the virtual clock.": "isolation",
    "Applies only to messages from a broker.": "routing_keys",
    "Only reads.": """
        Runs.attempts Runs.counts Runs.current Runs.events Runs.find Runs.history Runs.logs Runs.messages
        Runs.progress Runs.statuses Runs.tail Runs.wait Batches.events Batches.list Limits.list Queues.list
        Schedules.get Schedules.list Privacy.find Errors.get Audit.list Audit.export
    """,
    "Changes only the audit log.": "Audit.purge Audit.record",
    "Is an override that waives the guarantees for the selected runs.": """
        Runs.replay(again) Runs.replay(force) Runs.replay_many(again) Runs.replay_many(force)
        Runs.retry(force) Runs.retry_many(force) Runs.cancel_many(force) Batches.retry(force)
    """,
    "Applies only to a schedule that is declared in code.": "Schedules.delete(force)",
    "Calls the async method from a thread.": "Runs.send_sync Runs.cancel_many_sync Runs.cancel_many_sync(force)",
}
FLAGS = {"again", "children", "force", "from_step"}
APIS = (
    admin.Runs,
    admin.Batches,
    admin.Limits,
    admin.Queues,
    admin.Schedules,
    admin.Privacy,
    admin.Errors,
    admin.Audit,
)
TOURS = (
    "; ".join(f"dispatch {kind} {number} 0 1" for number, kind in enumerate(KINDS, 1)),
    "enable all_callbacks; outage 1; dispatch plain 1; advance 40",
    "dispatch plain 1; release add_limit use_cents; rollout; export 1; erase 1",
    "stop; dispatch plain 1; reschedule 1; cancel 1; retry 1 0 from_step; cancel 1; replay 1; delete 1",
    "outage 1; dispatch plain 1; bulk reschedule; replay_errors; bulk cancel; explain 1; bulk delete",
    "stop; dispatch plain 1; cancel 1; bulk retry all canceled",
    "stop; dispatch after 1; reschedule 1 2 force; cancel 1 0 children; edit 1; cancel 1 0 force; delete 1 0 force",
    "outage 1; dispatch saga 1; advance 40; retry 1 0 from_step; advance 40; dismiss 1; retry 1 0 any",
    "enable transactions; stop; dispatch chain 1; cancel 1; dispatch scheduled 2; schedule 2 delete; bulk cancel",
    "stop; dispatch batch 1; batch 1 cancel; batch 1 retry",
    "dispatch scheduled 1; schedule 1 pause; schedule 1 resume; schedule 1 run_now; schedule 1 delete",
    "dispatch plain 1; pause queue default; pause job plain; limit tenant tenant0; scale 1",
)


def describe_call(action: str, arguments: dict[str, Any]) -> list[str]:
    return [action, *(f"{action}({flag})" for flag in FLAGS if arguments.get(flag))]


@pytest.mark.slow
def test_every_option_and_action_is_simulated(database: Sqlite, monkeypatch: pytest.MonkeyPatch) -> None:
    used: set[str] = set()

    def spy(owner: Any, name: str, describe: Callable[[dict[str, Any]], Iterable[str]]) -> None:
        function = getattr(owner, name)

        @wraps(function)
        def record(*args: Any, **kwargs: Any) -> Any:
            used.update(describe(kwargs))
            return function(*args, **kwargs)

        monkeypatch.setattr(owner, name, record)

    expected = {*aj.types.JobOptions.__annotations__, *aj.types.Options.__annotations__, "chunk"}
    for owner, name in ((aj, "job"), (type(get_release(()).job("plain")), "options")):
        spy(owner, name, lambda options: (option for option, value in options.items() if value not in (None, [])))
    for api in APIS:
        for name, method in inspect.getmembers(api, inspect.isfunction):
            if not name.startswith("_"):
                action = f"{api.__name__}.{name}"
                expected.update(describe_call(action, dict.fromkeys(inspect.signature(method).parameters, True)))
                spy(api, name, partial(describe_call, action))
    get_release.cache_clear()
    for tour in TOURS:
        assert simulate(database, parse_scenario(tour)).violations == []

    listed = set(" ".join(NOT_SIMULATED.values()).split())
    assert expected - used - listed == set()
    assert listed <= expected


def test_seeds_use_every_kind_change_and_action() -> None:
    generated = {word for seed in range(400) for event in generate(seed) for word in event}
    toured = {word for tour in TOURS for event in parse_scenario(tour) for word in event if isinstance(word, str)}
    assert {*toured, *KINDS, *CHANGES} <= generated


def test_every_invariant_is_published() -> None:
    page = (ROOT / "docs/explanation/guarantees.md").read_text()
    assert sorted(re.findall(r"^\| \*\*(\w+)\*\*", page.lower(), re.MULTILINE)) == sorted(INVARIANTS)
