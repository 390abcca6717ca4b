"""`runs reschedule` without a time moves waiting runs out of a queue that the code has removed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.cli.conftest import Cli

APP = """
import actorjobs as aj

@aj.job("renew", queue="{queue}")
async def renew(subscription: int) -> None: ...

runtime = aj.Runtime(store="sqlite:///actorjobs.db", jobs=[renew], queues={{"urgent": 1}})
"""
YEAR = str(360 * 86400)


@pytest.fixture
def run_ids(cli: Cli, empty_store: None) -> list[str]:
    """Dispatch two timers to the removed queue, and one to a queue that remains."""
    Path("shop.py").write_text(APP.format(queue="old"), encoding="utf-8")
    command = ("dispatch", "renew", '{"subscription": 1}', "--delay", YEAR, "--queue")
    run_ids = [cli.json(*command, queue)["id"] for queue in ("old", "old", "urgent")]
    Path("shop.py").write_text(APP.format(queue="billing"), encoding="utf-8")
    del sys.modules["shop"]
    return run_ids


def read_field(cli: Cli, run_ids: list[str], name: str) -> list[str]:
    return [cli.json("runs", "show", run_id)["run"][name] for run_id in run_ids]


def test_runs_of_a_removed_queue_move_and_keep_their_due_times(cli: Cli, run_ids: list[str]) -> None:
    due_times = read_field(cli, run_ids, "available_at")
    assert "moved to queue 'billing'" in cli("runs", "reschedule", run_ids[0])[2]
    result = cli.json("runs", "reschedule", "--job", "renew", "--yes")
    assert (result["done"], result["skipped"]) == (1, 2)
    assert read_field(cli, run_ids, "queue") == ["billing", "billing", "urgent"]
    assert read_field(cli, run_ids, "available_at") == due_times


@pytest.mark.slow
def test_run_that_cannot_move_is_refused(cli: Cli, run_ids: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    assert "stays in queue 'urgent'" in cli("runs", "reschedule", run_ids[2])[2]
    monkeypatch.delenv("ACTORJOBS_APP")
    assert "pass --app" in cli("runs", "reschedule", run_ids[0])[2]
    assert read_field(cli, run_ids, "queue") == ["old", "old", "urgent"]
