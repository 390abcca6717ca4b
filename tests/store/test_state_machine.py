"""Check a deterministic random workload on SQLite against the reference model.

Other databases are compared with SQLite by `Matching` in
`tests/store/conformance/state_machine.py`.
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
def test_random_operations_match_reference_model(sqlite_url: str) -> None:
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
            # Add Phase.shrink to debug a failure. Shrinking takes many minutes.
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        ),
    )
    print(ended_in)
    # Lower counts would mean that the state machine has stopped exercising the store.
    assert ended_in.total() >= 2 * EXAMPLES
    assert ended_in[RunState.SUCCEEDED] >= EXAMPLES
