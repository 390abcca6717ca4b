"""Random work through the embedded broker on SQLite, held against a ledger. It is the same work every time.

What the other databases do is held against SQLite: see `Matching` in `tests/store/conformance/state_machine.py`.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from actorjobs._model.run import RunState
from tests.store.state_machine import DeliveryMachine

EXAMPLES = 25


@pytest.mark.long
def test_random_work_ends_as_the_ledger_says(sqlite_url: str) -> None:
    ended_in: Counter[RunState] = Counter()
    machine: Any = partial(DeliveryMachine, sqlite_url, ended_in)
    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=EXAMPLES,
            stateful_step_count=50,
            deadline=None,
            derandomize=True,
            database=None,
            report_multiple_bugs=False,
            # Phase.shrink makes a failure shorter, which takes many minutes: add it when there is one to look at.
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        ),
    )
    print(ended_in)
    # Fewer would mean that the machine no longer does anything.
    assert ended_in.total() >= 2 * EXAMPLES
    assert ended_in[RunState.SUCCEEDED] >= EXAMPLES
