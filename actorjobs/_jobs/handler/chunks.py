"""The context of a call that performs a chunk of runs."""

# The call's context is assembled from the contexts of its members.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NoReturn, TypeAlias

from actorjobs._jobs.dispatch.request import DispatchRequest, RunHandle
from actorjobs._jobs.handler.context import C, ContextInternals, JobContext, R, split_results
from actorjobs._model.transaction import Transaction, resolve_transaction
from actorjobs.errors import Fail, InvalidOption

CompleteAll: TypeAlias = Callable[[Transaction, Sequence[Any]], Awaitable[None]]
"""A function that completes the members in a transaction, given their results or errors."""


class Payloads(list[Any]):
    """A chunk's payloads, which are read-only because results are matched by position."""

    def _reject_change(self, *_args: Any, **_kwargs: Any) -> NoReturn:
        raise Fail(
            "The list of payloads is read-only, because results are matched to runs by position. "
            "Work on a copy, and return the results in the original order."
        )

    append = clear = extend = insert = pop = remove = reverse = sort = _reject_change  # pyright: ignore[reportAssignmentType]
    __setitem__ = __delitem__ = __iadd__ = __imul__ = _reject_change

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (tuple(self),)


class ChunkContext(JobContext[C]):
    """The context of a call, which rejects the operations that belong to a single run.

    A retry may have other members, so nothing durable can be keyed by the call.
    """

    __slots__ = ("_complete_all",)

    def __init__(
        self,
        members: Sequence[JobContext[C]],
        *,
        traceparent: str | None = None,
        complete_all: CompleteAll | None = None,
    ) -> None:
        first = members[0]
        is_mixed = any(member.tenant != first.tenant for member in members)
        sink = first._internals.log_sink if len(members) == 1 else None  # A line may quote any member.
        super().__init__(
            run_id=first.run_id,
            job=first.job,
            queue=first.queue,
            attempt=first.attempt,
            failures=first.failures,
            max_attempts=first.max_attempts,
            tenant=None if is_mixed else first.tenant,
            traceparent=traceparent or first.traceparent,
            inserted_at=first.inserted_at,
            deadline=first.deadline,
            app=first.app,
            cancel_reason=first.cancel_reason,
            chunk=tuple(members),
            _internals=ContextInternals(first._internals.backend, "", log_sink=sink),
            _actor=first._actor,
        )
        self._complete_all = complete_all

    async def complete_in(self, tx: Transaction, result: Any = None) -> None:
        results = split_results(result, len(self.chunk))
        if self._complete_all is not None:
            await self._complete_all(resolve_transaction(tx), results)
            return
        for member, value in zip(self.chunk, results, strict=True):
            await member.complete_in(tx, value)

    async def _send(self, request: DispatchRequest[R]) -> RunHandle[R]:
        return await self.chunk[0]._send(request)

    @property
    def idempotency_key(self) -> str:
        _reject("idempotency_key")

    @property
    def meta(self) -> dict[str, Any]:
        _reject("meta")

    @property
    def state(self) -> dict[str, Any]:
        _reject("state")

    async def checkpoint(self, **state: Any) -> None:
        _reject("checkpoint()")

    async def progress(self, fraction: float, message: str | None = None) -> None:
        _reject("progress()")

    async def write_stream(self, value: Any) -> None:
        _reject("write_stream()")


def _reject(name: str) -> NoReturn:
    raise InvalidOption(f"ctx.{name} belongs to one run, but this handler performs a chunk. Use ctx.chunk[i].{name}.")
