"""The typed rows of journals, waits, and inboxes. Each type has all columns of its table."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from actorjobs._model.durable import StepKind, StepState
from actorjobs._store.schema.typed_row import TypedRow


@dataclass(frozen=True)
class StepRow(TypedRow):
    """A row of `steps`. See `StepRecord` and `Role` for the columns."""

    run_id: str
    name: str
    kind: str
    state: str
    seq: int
    branch: str
    attempt: int
    failures: int
    result: str | None
    error: str | None
    checkpoint: str | None
    hidden_fields: str | None
    source: str | None
    other_run: str | None
    due_at: datetime | None
    started_at: datetime | None
    at: datetime
    role: str | None
    is_shielded: bool | None
    result_details: str | None

    @property
    def is_compensation(self) -> bool:
        return self.kind == StepKind.COMPENSATION

    @property
    def is_pending(self) -> bool:
        return self.state == StepState.PENDING


@dataclass(frozen=True)
class WaitRow(TypedRow):
    """A row of `waits`."""

    run_id: str
    name: str
    source: str
    awaited_id: str | None
    state: str


@dataclass(frozen=True)
class MessageRow(TypedRow):
    """A row of `messages`. See `MessageRecord` for most columns."""

    id: str
    namespace: str
    recipient_id: str
    tenant: str
    job: str
    run_key: str | None
    name: str
    state: str
    value: str
    hidden_fields: str | None
    key: str | None
    sender: str | None
    sent_at: datetime
    expires_at: datetime | None
    received_by: str | None
    reason: str | None
    value_details: str | None
