"""Insert a job's `on_failure` run in the transaction that dead-letters a run."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence

from sqlalchemy import Connection

from actorjobs._model.claims import Settlement
from actorjobs._store.context import StoreContext
from actorjobs._store.sql.new_rows import NewRun, envelope_to_row
from actorjobs._store.sql.run_types import RunStatus
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.store")


class FailureCallbackHook:
    """The `SettleHook` that inserts `Settlement.callback`."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        return [settlement for settlement in settlements if settlement.callback is not None]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        # A request to cancel the run overrides the settlement's decision.
        run_ids = {settlement.claim.run_id for settlement in settled}
        stored = self._context.fetch_by_id(connection, RunStatus, run_ids)
        dead_letters = {(run.id, run.attempt) for run in stored.values() if run.is_dead_letter}
        new: list[NewRun] = []
        for settlement in settled:
            claim = settlement.claim
            if settlement.callback is None or (claim.run_id, claim.attempt) not in dead_letters:
                continue
            try:
                new.append(NewRun(settlement.callback, envelope_to_row(settlement.callback)))
            except InvalidOption as error:  # A corrupt run must still be settled.
                logger.error("Cannot create the on_failure run of run %s (%s): %s", claim.run_id, claim.job, error)
        if new:
            self._context.add_runs(connection, self._context.namespace, new)
        return ()
