"""Apply an admin command in the transaction that the application passes as `tx=`.

The command is the usual one. Only its context differs: the store uses the caller's
connection, and changes are reported once the transaction has committed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from actorjobs._admin.audit import AuditWriter
from actorjobs._admin.context import AdminContext
from actorjobs._engine.events import Dispatched, Events
from actorjobs._model.claims import NextAttempt
from actorjobs._model.run import Run, RunFilter
from actorjobs._model.transaction import Transaction, resolve_transaction
from actorjobs._store.records import RunSummary
from actorjobs._store.store import Store
from actorjobs._worker.dependencies import DependencyResolver
from actorjobs.errors import InvalidOption, StoreUnavailable


def join_transaction(
    context: AdminContext, tx: Transaction, refused: Mapping[str, object], *, blocking: bool = False
) -> AdminContext:
    """Return the context for one command in `tx`. With `blocking`, the command needs no event loop.

    Raises:
        InvalidOption: One of the `refused` options is set.
    """
    for name, value in refused.items():
        if value:
            raise InvalidOption(f"tx= cannot be combined with {name}=. Make that call after the commit, without tx=.")
    tx = resolve_transaction(tx)
    own = context.services
    services = replace(
        own,
        store=own.store.join(tx, blocking=blocking),
        events=_EventsAfterCommit(own.events, tx),
        guard=own.guard.through(context.run_sync) if blocking else own.guard,
    )
    return replace(context, services=services, audit=_AuditWriter(services), resolver=_Resolver(services))


class _EventsAfterCommit(Events):
    """A publisher that holds back the events of a command until its transaction commits."""

    def __init__(self, events: Events, tx: Transaction) -> None:
        self._events = events
        self._pending: list[Callable[[], None]] = []
        events.after_commit(tx, self._publish)

    def _publish(self) -> None:
        for call in self._pending:
            call()

    def accepted(self, dispatches: Sequence[Dispatched], **options: bool) -> None:
        self._pending.append(partial(self._events.accepted, dispatches, **options))

    def due(self, attempts: Sequence[NextAttempt]) -> None:
        self._pending.append(partial(self._events.due, attempts))

    def run_changed(self, event: str, run: Run | RunSummary, **detail: Any) -> None:
        self._pending.append(partial(self._events.run_changed, event, run, **detail))


class _AuditWriter(AuditWriter):
    """An audit writer whose entries share the fate of the change."""

    async def record_done(self, action: str, target: str, **details: Any) -> None:
        await self.record_start(action, target, **details)

    async def record_interruption(self, action: str, target: str, **details: Any) -> None:
        """Write nothing, because the error may have aborted the transaction."""


class _Resolver(DependencyResolver):
    """A resolver that locks no unrelated runs, which would stay locked until the commit."""

    async def merge_for(self, where: RunFilter) -> None:
        deferred_ids = await self._store.dependencies.list_deferred()
        if deferred_ids:
            await self.merge(await self._store.runs.filter_ids(where, deferred_ids))


async def check_snapshot(joined: Store, where: RunFilter, run_ids: Sequence[str]) -> None:
    """Raise `StoreUnavailable` if a transaction's snapshot and the latest commits disagree on which runs match."""
    if await joined.runs.filter_ids(where, run_ids) != await joined.runs.filter_ids(where, run_ids, lock=True):
        raise StoreUnavailable(
            "Nothing was canceled, because another transaction has changed a run since your transaction's first read, "
            "and REPEATABLE READ hides that. Retry the transaction from the beginning, or use READ COMMITTED."
        )
