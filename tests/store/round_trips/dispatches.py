"""Operations that create runs."""

from __future__ import annotations

from tests.store.conformance.support import accepted, envelope
from tests.store.round_trips.support import Trial, operation


@operation(at_most=4)
async def dispatch_plain(trial: Trial) -> None:
    with trial.measure():
        await accepted(trial.store, *(envelope() for _ in range(trial.size)))
