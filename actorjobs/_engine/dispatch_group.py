"""Insert a group of queued dispatches, except those whose callers have been canceled."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeAlias, TypeVar

from actorjobs._model.run import Accepted, Envelope, ReceivedEnvelope
from actorjobs._store.execution.dispatches import OnSend
from actorjobs._store.store import Store
from actorjobs.errors import StoreUnavailable

T = TypeVar("T")


@dataclass(slots=True, eq=False)
class QueuedDispatch:
    """An envelope in a group commit, and its link to the caller."""

    envelope: Envelope
    on_send: OnSend
    future: asyncio.Future[Accepted] = field(init=False)

    @property
    def is_withdrawn(self) -> bool:
        """Whether the caller was canceled. A job message keeps its place, so that none overtakes it."""
        return self.future.cancelled() and not isinstance(self.envelope, ReceivedEnvelope)


class Withdrawn(Exception):
    """A dispatch was withdrawn before it was sent."""


Inserted: TypeAlias = tuple[Sequence[QueuedDispatch], Sequence[Accepted | Exception]]
"""The dispatches that were tried, and the result of each."""


async def insert_group(store: Store, dispatches: Sequence[QueuedDispatch]) -> Inserted:
    """Insert the dispatches, and retry once in case only a single connection was lost.

    The retries for `dispatch_timeout` cannot replace this one. They queue the dispatch
    again, which lets later dispatches overtake it and fails while the runtime is closing.
    """
    try:
        return await _insert(store, dispatches)
    except StoreUnavailable as error:
        may_have_committed = error.may_have_committed
    try:
        sent, results = await _insert(store, dispatches)
    except StoreUnavailable as error:
        error.may_have_committed |= may_have_committed
        return dispatches, [error] * len(dispatches)
    for result in results:
        if isinstance(result, StoreUnavailable):
            result.may_have_committed |= may_have_committed
    if may_have_committed:
        return sent, mark_own_runs_new(results, [dispatch.envelope for dispatch in sent])
    return sent, results


async def _insert(store: Store, dispatches: Sequence[QueuedDispatch]) -> Inserted:
    """Insert the dispatches, and start over if any is withdrawn during the wait for a connection."""
    while dispatches := [dispatch for dispatch in dispatches if not dispatch.is_withdrawn]:
        envelopes = [dispatch.envelope for dispatch in dispatches]
        with suppress(Withdrawn):
            return dispatches, await store.dispatches.insert(envelopes, partial(_start_sending, dispatches))
    return [], []


def _start_sending(dispatches: Sequence[QueuedDispatch]) -> None:
    # On SQLite, this runs in the writer's thread, so a dispatch can expire at any moment. Its caller
    # first withdraws it and then checks whether it was sent. This function takes the opposite order, so
    # at least one side sees the other's change, and a dispatch that is reported as unsent is never sent.
    for dispatch in dispatches:
        dispatch.on_send()
    if any(dispatch.is_withdrawn for dispatch in dispatches):
        raise Withdrawn


def mark_own_runs_new(results: Sequence[T], envelopes: Sequence[Envelope]) -> Sequence[T | Accepted]:
    """Correct a retried insert, which reports the runs of an unconfirmed try as existing.

    A job message counts as redelivered instead. Its publisher may have reused the ID of
    another run, which only the comparison of their payloads reveals.
    """
    corrected: list[T | Accepted] = []
    for result, envelope in zip(results, envelopes, strict=True):
        if isinstance(result, Accepted) and result.run_id == envelope.id and not isinstance(envelope, ReceivedEnvelope):
            corrected.append(replace(result, existing=False))
        else:
            corrected.append(result)
    return corrected
