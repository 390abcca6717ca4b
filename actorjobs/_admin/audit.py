"""Writes and reads the audit trail: `runtime.audit`."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Generator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import fields
from datetime import datetime
from typing import Any, Final

from actorjobs._admin.filters import check_strings, to_utc
from actorjobs._engine.group_commit import GroupCommit
from actorjobs._engine.services import Services
from actorjobs._jobs.context import running_context
from actorjobs._jobs.options.spec import check_text
from actorjobs._model.principal import current_principal
from actorjobs._model.run import Run, RunFilter
from actorjobs._model.transaction import Transaction
from actorjobs._store.admin.audit import PURGE_BATCH_SIZE, new_audit_entry
from actorjobs._store.records import AuditEntry
from actorjobs._support.validation import check_integer
from actorjobs.errors import ActorJobsError, InvalidOption

logger = logging.getLogger("actorjobs.audit")

MAX_PAGE_SIZE: Final = 1000
LONGEST_VERB: Final = 32
OMITTED: Final = "…"
"""Stands for what may come from a payload."""

_is_covered = ContextVar("actorjobs_audit_covered", default=False)


class Audit:
    """Who changed what in this namespace. The methods of `runs`, `queues`, `limits`, `schedules` and `batches` write
    their entries themselves, in the name that `actorjobs.acting_as` has set. Reading it needs what the
    policy asks for a list of all runs."""

    def __init__(self, core: Services) -> None:
        self._acts = core.store.audit
        self._guard = core.guard
        self._writes = GroupCommit[Mapping[str, Any], None]("audit trail", self._acts.add)
        """Changes that are made at the same time share a commit."""

    async def list(
        self,
        *,
        since: datetime | None = None,
        principal: str | None = None,
        action: str | None = None,
        limit: int = 100,
        cursor: int | None = None,
    ) -> Sequence[AuditEntry]:
        """The newest entries first, at most 1,000. The id of the last one is the `cursor` for the next page."""
        check_strings(principal=principal, action=action)
        check_integer(limit, "limit", low=1, high=MAX_PAGE_SIZE)
        if cursor is not None:
            check_integer(cursor, "cursor", low=0, high=2**63 - 1)
        await self._guard.runs()
        verbs = None if action is None else [action]
        return await self._acts.list(
            limit, cursor=cursor, since=to_utc("since", since), principal=principal, actions=verbs
        )

    async def export(self, *, since: datetime | None = None) -> AsyncIterator[AuditEntry]:
        """All entries, the oldest first."""
        since, cursor = to_utc("since", since), None
        await self._guard.runs()
        while page := await self._acts.list(MAX_PAGE_SIZE, cursor=cursor, since=since, oldest_first=True):
            for entry in page:
                yield entry
            cursor = page[-1].id

    async def purge(self, before: datetime) -> int:
        """Delete the entries from before this time, put that on record, and return their number. `StorePermissionDenied` unless
        the database user may delete them."""
        until = to_utc("before", before)
        if until is None:
            raise InvalidOption("purge needs a moment: datetime.now(UTC) - timedelta(days=365)")
        await self._guard.batch("delete", None)
        deleted = some = await self._acts.purge(until)
        while some == PURGE_BATCH_SIZE:
            some = await self._acts.purge(until)
            deleted += some
        await self.record("purge", f"{deleted} entries of the audit trail from before {until.isoformat()}")
        return deleted

    async def record(
        self, action: str, target: str, *, runs: int | None = None, reason: str | None = None, tenant: str | None = None
    ) -> None:
        """Write an entry of your own: `act` is a verb of at most 32 characters, `target` what it was done to.
        `StoreUnavailable` if it is not on record."""
        check_text(action, "action", LONGEST_VERB)
        check_strings(target=target, reason=reason, tenant=tenant)
        if runs is not None:
            check_integer(runs, "runs", low=0, high=2**31 - 1)
        await self._writes.put(new_audit_entry(_name(None), action, target, runs=runs, reason=reason, tenant=tenant))

    async def record_start(self, action: str, target: str, *, by: str | None = None, **details: Any) -> None:
        """Record what is about to be done, unless it is a part of a larger change. `StoreUnavailable` if that fails:
        then it must not be done."""
        if not _is_covered.get():
            await self._writes.put(new_audit_entry(_name(by), action, target, **details))

    async def record_done(self, action: str, target: str, *, by: str | None = None, **details: Any) -> None:
        """The same for what has been done. If that fails, the entry goes to the log: after an error the caller would do
        it again."""
        try:
            await self.record_start(action, target, by=by, **details)
        except ActorJobsError as error:
            logger.error("not in the audit trail: %a did %s %a (%s)", _name(by), action, target, error)

    async def record_for_run(self, run: Run, action: str, more: str = "", **details: Any) -> None:
        """The same for one run."""
        if not _is_routine(action):
            await self.record_done(action, f"run {run.id} of {run.job}{more}", runs=1, tenant=run.tenant, **details)

    async def record_message(self, run_id: str, name: str, tx: Transaction | None) -> None:
        """The same for a message. With `tx` the entry is a part of that transaction."""
        if _is_routine("send"):
            return
        if tx is None:
            await self.record_done("send", _message(run_id, name), runs=1)
        else:
            await self._acts.add_in(new_audit_entry(_name(None), "send", _message(run_id, name), runs=1), tx)

    def record_message_sync(self, run_id: str, name: str, tx: Transaction) -> None:
        """The same in a synchronous transaction, in the caller's thread."""
        if not _is_routine("send"):
            self._acts.add_sync(new_audit_entry(_name(None), "send", _message(run_id, name), runs=1), tx)


@contextmanager
def suppress_entries() -> Generator[None]:
    """The changes in this block are parts of one that has an entry: they get none of their own."""
    token = _is_covered.set(True)
    try:
        yield
    finally:
        _is_covered.reset(token)


def describe_criteria(where: RunFilter) -> str:
    """The criteria in words, without what may come from a payload."""
    terms: list[str] = []
    for field in fields(where):
        value: Any = getattr(where, field.name)
        if field.name == "payload":
            terms += [f"payload.{path}:{OMITTED}" for path in where.payload or ()]
        elif value is not None:
            if field.name in ("search", "idempotency_key", "tag"):
                value = OMITTED
            elif isinstance(value, tuple):
                value = ",".join(getattr(where, field.name))
            terms.append(f"{field.name}:{value.isoformat() if isinstance(value, datetime) else value}")
    return f"runs with {' '.join(terms)}" if terms else "all runs"


def _name(by: str | None) -> str:
    operator = current_principal()
    return by or "code" if operator is None else operator.name


def _is_routine(act: str) -> bool:
    """Whether code does this as a part of its work, maybe as often as it dispatches."""
    return current_principal() is None and (act == "send" or (act == "cancel" and running_context() is not None))


def _message(run_id: str, name: str) -> str:
    return f"message {name} to run {run_id}"
