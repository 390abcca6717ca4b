"""The rules that recognize a deferred run, and the duplicate that it has joined."""

from __future__ import annotations

from typing import Any

from actorjobs._model.merging import COMMIT, is_deferred
from tests.model.support import make_run

DEFERRED: dict[str, Any] = {"on_conflict": "replace", "timing": {}}
ACQUIRED: dict[str, Any] = {"on_conflict": "replace"}


def test_deferred_run_depends_on_the_nil_id() -> None:
    assert COMMIT == "00000000-0000-0000-0000-000000000000"


def test_run_is_deferred_while_its_unique_rule_has_a_timing() -> None:
    assert is_deferred(make_run(uniqueness_config=DEFERRED))
    assert not is_deferred(make_run(uniqueness_config=ACQUIRED))
    assert not is_deferred(make_run())
