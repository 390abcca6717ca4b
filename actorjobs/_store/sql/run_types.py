"""The typed rows of the runs table that several packages share.

Each type adds columns to its base classes, and `RunRow` has all columns. A function takes
the smallest type that it needs. A type that serves one module is defined in that module.

`state` is a string, because the row may be corrupt. Such a row is in none of the named states.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from sqlalchemy import Select

from actorjobs._model.lifecycle import REOPENABLE, TERMINAL, WAITING
from actorjobs._model.run import BLOCKED_UNTIL, RunState
from actorjobs._store.schema.tables import OrderRank, runs
from actorjobs._store.schema.typed_row import TypedRow

RUN_COLUMNS = [sys.intern(f"{column.name}") for column in runs.c]
"""The column names of the runs table, as interned strings.

SQLAlchemy 2.1 uses a subclass of `str` for names. They are slow as keyword arguments,
because Python compares each of them with every parameter name.
"""


@dataclass(frozen=True)
class RunId(TypedRow):
    """The base class for the rows of runs."""

    id: str


_queries: dict[type[RunId], Select[Any]] = {}


def select_runs(row_type: type[RunId]) -> Select[Any]:
    """Select the columns of a row type. The query is cached, and so are the statements derived from it."""
    if row_type not in _queries:
        _queries[row_type] = row_type.select(runs)
    return _queries[row_type]


@dataclass(frozen=True)
class RunStatus(RunId):
    """The state of a run, and the number of its latest attempt."""

    state: str
    attempt: int

    @property
    def is_waiting(self) -> bool:
        """Whether the run is scheduled, queued, or retrying."""
        return self.state in WAITING

    @property
    def is_running(self) -> bool:
        return self.state == RunState.RUNNING

    @property
    def is_finished(self) -> bool:
        return self.state in TERMINAL

    @property
    def has_succeeded(self) -> bool:
        return self.state == RunState.SUCCEEDED

    @property
    def has_failed(self) -> bool:
        """Whether the run is dead-lettered, canceled, or expired, so that it can be retried."""
        return self.state in REOPENABLE

    @property
    def is_dead_letter(self) -> bool:
        return self.state == RunState.DEAD_LETTERED

    @property
    def is_first_success(self) -> bool:
        """Whether the first attempt succeeded. See `IN_RUN_ROW_SQL`."""
        return self.attempt == 1 and self.has_succeeded


@dataclass(frozen=True)
class KeyedRun(RunStatus):
    """A run with its idempotency key and its unique key, which are scoped to its tenant and job."""

    tenant: str
    job: str
    idempotency_key: str | None
    unique_digest: str | None
    batch: str | None
    is_intermediate: bool | None
    inserted_at: datetime
    insert_seq: int
    expires_at: datetime | None

    @property
    def dispatch_order(self) -> tuple[datetime, int]:
        """The key that sorts runs in the order of their dispatches."""
        return self.inserted_at, self.insert_seq

    def is_past_expiry(self, now: datetime) -> bool:
        """Return `True` if a waiting run can no longer start, although it has yet to be marked as expired."""
        return self.is_waiting and self.expires_at is not None and self.expires_at <= now


@dataclass(frozen=True)
class LinkedRun(RunStatus):
    """A run with its links to other runs, and the roles that a successor takes over."""

    replay_of: str | None
    replayed_as: str | None
    batch: str | None
    is_intermediate: bool | None
    order_rank: int | None
    finished_at: datetime | None
    cancel_requested_at: datetime | None

    @property
    def is_order_holder(self) -> bool:
        """Whether the run is a dead letter that holds its `Ordered` key. See `is_holding` for the SQL."""
        return self.is_dead_letter and self.order_rank == OrderRank.HOLDING


@dataclass(frozen=True)
class SummaryRow(RunStatus):
    """The columns of a `RunSummary`."""

    job: str
    queue: str
    tenant: str
    batch: str | None
    seq: int
    cancel_requested_at: datetime | None

    @property
    def is_cancel_requested(self) -> bool:
        return self.cancel_requested_at is not None

    @property
    def has_failed_while_canceling(self) -> bool:
        return self.is_dead_letter and self.is_cancel_requested


@dataclass(frozen=True)
class LockedRun(SummaryRow, LinkedRun):
    """A run that is locked so that it can be woken, canceled, or sent a message."""

    available_at: datetime
    claimed_by: str | None
    lost_attempts: int
    cancel_forced_at: datetime | None
    canceled_with: str | None
    parent: str | None
    idempotency_key: str | None
    order_key: str | None

    @property
    def is_blocked(self) -> bool:
        """Whether the run is blocked by dependencies, or was blocked when it finished."""
        return self.available_at >= BLOCKED_UNTIL


@dataclass(frozen=True)
class RunRow(LockedRun, KeyedRun):
    """All columns of a run, including the large and the encrypted columns."""

    namespace: str
    version: int
    priority: int
    max_attempts: int
    timeout: float | None
    payload: str
    unset_fields: str | None
    constructor_args: str | None
    retry: str | None
    retention: float | None
    tags: str | None
    meta: str | None
    traceparent: str | None
    tracestate: str | None
    baggage: str | None
    input_from: str | None
    work_key: str | None
    fingerprint: str | None
    kept_until: datetime | None
    uniqueness_config: str | None
    latest_key: str | None
    first_inserted_at: datetime | None
    has_stream: bool | None
    checkpoint: str | None
    failures: int
    partition_key: str
    claimed_at: datetime | None
    attempted_at: datetime | None
    progress: str | None
    progress_at: datetime | None
    generation: int
    continued_at: datetime | None
    reason: str | None
    error_group: str | None
    actor: str | None
    span_id: str | None
    trace_id: str | None
    result: str | None
    result_details: str | None
    started_attempt: int
    forgiven_losses: int
    order_at: datetime | None
    order_inserted_at: datetime | None
    result_version: int | None
    first_payload: str | None
    first_version: int | None
    root_traceparent: str | None
    attempt_timeout: float | None
    expires_in: float | None
    costs: str | None
    abandoned_on: str | None
    is_overtaken: bool | None
    is_key_taken: bool | None
    is_out_of_order: bool | None
    is_shared: bool | None

    @property
    def is_unique(self) -> bool:
        """Whether the run was dispatched with `Unique`, even if it holds no key now."""
        return self.uniqueness_config is not None

    def to_values(self) -> dict[str, Any]:
        """Return the values in the order of the table's columns, for conversion to a `Run`."""
        values = vars(self)
        return {name: values[name] for name in RUN_COLUMNS}
