"""Values for the tests of the model."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from actorjobs._model.run import Run, RunState

NOON = datetime(2027, 6, 1, 12, tzinfo=UTC)
RUN_ID = "019b76da-a800-7000-8000-000000000001"


def make_run(**fields: Any) -> Run:
    """Build a queued run without using a store."""
    run = Run(
        id=RUN_ID,
        namespace="default",
        job="charge",
        version=1,
        queue="default",
        state=RunState.QUEUED,
        priority=4,
        payload=None,
        constructor_args={},
        max_attempts=5,
        inserted_at=NOON,
        available_at=NOON,
        tags=(),
        meta={},
    )
    return replace(run, **fields)
