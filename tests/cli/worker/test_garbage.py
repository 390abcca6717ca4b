"""The garbage collector's thresholds in a worker process."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from actorjobs._cli.worker.process import freeze_gc


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(gc, "freeze", lambda: None)  # It cannot be undone for only this test's objects.
    thresholds = gc.get_threshold()
    yield
    gc.set_threshold(*thresholds)


@pytest.mark.parametrize(("before", "after"), [(700, 2_000), (2_000, 2_000), (50_000, 50_000), (0, 0)])
def test_worker_raises_only_a_low_first_threshold(before: int, after: int) -> None:
    gc.set_threshold(before, 7, 9)
    older = gc.get_threshold()[1:]
    freeze_gc()
    assert gc.get_threshold() == (after, *older)
