"""The behavior that `InlineDispatcher` and `RecordingDispatcher` share."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import Any, Self

from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.batch import BatchClient
from actorjobs._jobs.dispatch.request import DispatchMixin, RunHandle, build_request
from actorjobs._jobs.dispatch.routing import RunReader, dispatching_through, with_step_keys
from actorjobs._jobs.envelope_validation import check_dependents, check_due_time, validate_envelope
from actorjobs._jobs.limits.partitions import Partitions
from actorjobs._jobs.tenant import check_tenant_not_lost
from actorjobs._model.run import (
    Accepted,
    Attempt,
    Envelope,
    Run,
)
from actorjobs._model.transaction import Transaction, get_driver, resolve_transaction
from actorjobs._store import commit_hooks
from actorjobs._support.framework_hooks import find_open_transaction, find_sync_caller
from actorjobs.errors import (
    InvalidOption,
)
from actorjobs.testing._runs import MemoryRuns, NeedsHarness


class BaseDispatcher(DispatchMixin):
    """A context manager that captures the dispatches in its block as in-memory runs."""

    _is_test_double = True

    def __init__(self, jobs: Iterable[Any] = ()) -> None:
        self._definitions = {definition.name: definition for definition in map(get_definition, jobs)}
        self._runs = MemoryRuns()
        self._override: AbstractContextManager[None] | None = None

    def __enter__(self) -> Self:
        self._override = dispatching_through(self)
        self._override.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._override is not None:
            self._override.__exit__(kind, error, trace)

    @property
    def runs(self) -> RunReader:
        """The object that run handles read from."""
        return self._runs

    @property
    def batches(self) -> BatchClient:
        """A placeholder that raises `InvalidOption`, because batches need a runtime."""
        raise NeedsHarness("batches")

    def _has_job(self, job: str) -> bool:
        """Return `True`, because a test dispatcher accepts any job."""
        return True

    async def _dispatch(self, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RunHandle[Any]:
        return await build_request(job, *args, **kwargs).send(self)

    async def _submit(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        return (await self._submit_many([envelope], tx=tx))[0]

    async def _submit_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> Sequence[Accepted]:
        add = partial(self._add, with_step_keys(envelopes), tx)
        if tx is None and (caller := find_sync_caller()):
            return await caller.call_sync(add)
        return add()

    def _submit_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        return self._submit_many_sync([envelope], tx)[0]

    def _submit_many_sync(self, envelopes: Sequence[Envelope], tx: Transaction | None) -> Sequence[Accepted]:
        return self._add(with_step_keys(envelopes), tx)

    def _add(self, envelopes: Sequence[Envelope], tx: Transaction | None) -> Sequence[Accepted]:
        """Create the runs, and discard them if their transaction rolls back."""
        jobs = {envelope.job: job for envelope in envelopes if (job := self._find_definition(envelope))}
        for envelope in envelopes:
            self._check(envelope, jobs.get(envelope.job))
        check_dependents(envelopes, jobs, datetime.now(UTC))
        new_ids: list[str] = []
        if tx is not None:
            watch_transaction(
                resolve_transaction(tx), lambda is_committed: self._discard([] if is_committed else new_ids)
            )
        elif bridge := find_open_transaction():
            bridge.on_rollback(partial(self._discard, new_ids))
        results = self._runs.add_all(envelopes)
        new_ids += (result.run_id for result in results if not result.existing)
        return results

    def _check(self, envelope: Envelope, definition: Definition | None) -> None:
        validate_envelope(envelope, definition)
        if envelope.tenant is None:
            check_tenant_not_lost()
        if definition is not None:
            check_due_time(envelope, definition, datetime.now(UTC))
            Partitions({definition.name: definition}, {}).check_costs(definition, envelope)

    def _discard(self, run_ids: Sequence[str]) -> None:
        for run_id in run_ids:
            self._runs.discard(run_id)

    def _find_definition(self, envelope: Envelope) -> Definition | None:
        """Find the envelope's job in `jobs`, or by its `script` in an imported module."""
        if envelope.job in self._definitions:
            return self._definitions[envelope.job]
        module, _, path = (envelope.script or "").partition(":")
        value: Any = sys.modules.get(module)
        for name in path.split("."):
            value = getattr(value, name, None)
        try:
            return get_definition(value)
        except InvalidOption:
            return None

    def _read_sync(self, run_id: str) -> tuple[Run, Sequence[Attempt]]:
        return self._runs[run_id].run, self._runs[run_id].attempts


def watch_transaction(tx: Transaction, call: Callable[[bool], object]) -> None:
    """Call `call(is_committed)` once the work done in `tx` so far is committed or undone."""
    if get_driver(tx):
        raise NeedsHarness("a driver's connection as a transaction, because it cannot observe a rollback")
    commit_hooks.watch_transaction(tx, call)
