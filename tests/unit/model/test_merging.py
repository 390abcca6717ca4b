"""The rules that recognize a deferred run, and the duplicate that it has joined."""

from __future__ import annotations

from typing import Any

import pytest

from actorjobs._model.merging import COMMIT, find_merge_target, is_deferred
from tests.unit.model.support import make_run

DEFERRED: dict[str, Any] = {"on_conflict": "replace", "timing": {}}
ACQUIRED: dict[str, Any] = {"on_conflict": "replace"}


def test_deferred_run_depends_on_the_nil_id() -> None:
    assert COMMIT == "00000000-0000-0000-0000-000000000000"


def test_run_is_deferred_while_its_unique_rule_has_a_timing() -> None:
    assert is_deferred(make_run(uniqueness_config=DEFERRED))
    assert not is_deferred(make_run(uniqueness_config=ACQUIRED))
    assert not is_deferred(make_run())


@pytest.mark.parametrize(
    ("config", "reason", "expected"),
    [
        (DEFERRED, "duplicate of run other", "other"),
        (DEFERRED, "not a duplicate of run other", None),
        (DEFERRED, None, None),
        (ACQUIRED, "duplicate of run other", None),
    ],
)
def test_only_a_deferred_run_that_was_canceled_as_a_duplicate_is_redirected(
    config: dict[str, Any], reason: str | None, expected: str | None
) -> None:
    run = make_run(uniqueness_config=config, reason=reason, replayed_as="other")
    assert find_merge_target(run) == expected
