"""Group commit: write many dispatches, claims or settlements in one transaction.

The next group collects while the current one commits. There is no timer, so a lone item
is written immediately. Each kind of write has its own groups, so that a dispatch that
waits for a lock does not delay settlements. A settlement is retried until it succeeds,
without any value that the database can never store.

No write blocks on a run that another transaction has locked. It is retried with each
following group, or after a growing pause if there is none.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import replace
from typing import Any, Generic, TypeAlias, TypeVar

from actorjobs._engine.services import Services
from actorjobs._model.claims import ClaimRequest, ClaimResult, Fence, Settlement
from actorjobs._model.lifecycle import RESULT_REJECTED
from actorjobs._model.run import Accepted, Envelope, ErrorInfo, RunState, has_exclusive_key
from actorjobs._store.engine.attempts import ProgressUpdate
from actorjobs._store.sql.database import LockTimeout, RowLocked
from actorjobs._tasks import ErrorLog, start_task
from actorjobs.errors import NoRuntime, StoreUnavailable, ValueRejected

logger = logging.getLogger("actorjobs.worker")

I = TypeVar("I")  # noqa: E741
O = TypeVar("O")  # noqa: E741

_Entry: TypeAlias = tuple[I, asyncio.Future[O], float]
"""An item, its answer, and when it was put, in monotonic seconds."""

MAX_GROUP_SIZE = 500
AGAIN_SECONDS = 0.5
LOCKED_SECONDS = 30.0
"""The time limit for retrying a handler's write to a locked run. The handler itself may hold the lock."""
LAST_CHANCE_SECONDS = 5.0
LATE_ANSWER_SECONDS = 5.0
"""A claim that was answered later than this is checked again before its runs start."""


class RetryItem(Exception):
    """The answer for an item that has to be sent again after `AGAIN_SECONDS`."""


class SplitGroup(Exception):
    """Raised by a commit that fails because of some items: each half of the group is then tried alone."""


class GroupCommit(Generic[I, O]):
    """Commits one group at a time."""

    def __init__(
        self, name: str, commit: Callable[[Sequence[I]], Awaitable[Sequence[O | Exception]]], timeout: float = math.inf
    ) -> None:
        self._name = name
        self._commit = commit
        self.timeout = timeout
        """For how many seconds an item is tried again while `commit` answers it with `RowLocked`."""
        self._waiting: deque[_Entry[I, O]] = deque()
        self._locked: list[_Entry[I, O]] = []
        """They go first in the next group, so the items of a run stay in order."""
        self._in_flight = self._resting = 0
        self._task: asyncio.Task[None] | None = None
        self._pause: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        """The number of items without an answer."""
        return len(self._waiting) + len(self._locked) + self._in_flight + self._resting

    def put(self, item: I) -> asyncio.Future[O]:
        """Send `item` with the next group. The future holds its answer."""
        answer: asyncio.Future[O] = asyncio.get_running_loop().create_future()
        self._waiting.append((item, answer, time.monotonic()))
        if self._task is None:
            self._start()
        return answer

    def _start(self, _ended: object = None) -> None:
        """Start a task if items wait. Each task that ends calls this too, because it may have been canceled."""
        self._task, self._in_flight = None, 0
        if self._waiting:
            # Its own context: the task outlives the dispatch or attempt that starts it.
            self._task = start_task(self._run(), name=self._name, context=Context())
            self._task.add_done_callback(self._start)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waiting:
            if self._pause is not None:
                self._pause.cancel()
            group = self._locked + [self._waiting.popleft() for _ in range(min(MAX_GROUP_SIZE, len(self._waiting)))]
            self._locked, self._in_flight = [], len(group)
            items = [item for item, _, _ in group]
            try:
                try:
                    answers = await self._commit(items)
                except Exception as error:
                    answers = await self._commit_apart(items, error)
            except BaseException:
                self._waiting.extendleft(reversed(group))
                raise
            for entry, answer in zip(group, answers, strict=True):
                _, future, put_at = entry
                if isinstance(answer, RetryItem):
                    self._resting += 1
                    loop.call_later(AGAIN_SECONDS, self._send_again, entry)
                elif isinstance(answer, RowLocked) and time.monotonic() - put_at < self.timeout:
                    self._locked.append(entry)
                elif future.done():
                    continue
                elif isinstance(answer, RowLocked):
                    future.set_exception(LockTimeout("another open transaction has locked the run: commit that first"))
                elif isinstance(answer, Exception):
                    future.set_exception(answer)
                else:
                    future.set_result(answer)
            self._in_flight = 0
            if self._locked:  # pause for as long as the newest of them has waited
                waited = time.monotonic() - self._locked[-1][2]
                self._pause = loop.call_later(min(waited, AGAIN_SECONDS), self._end_pause)

    async def _commit_apart(self, items: Sequence[I], error: Exception) -> Sequence[O | Exception]:
        """The answers to items whose commit has failed. One of them may be to blame: each half is tried alone."""
        if isinstance(error, StoreUnavailable) or len(items) == 1:
            return [error] * len(items)
        answers: list[O | Exception] = []
        for half in (items[: len(items) // 2], items[len(items) // 2 :]):
            try:
                answers += await self._commit(half)
            except Exception as failure:
                answers += await self._commit_apart(half, failure)
        return answers

    def _send_again(self, entry: _Entry[I, O]) -> None:
        self._resting -= 1
        self._waiting.append(entry)
        if self._task is None:
            self._start()

    def _end_pause(self) -> None:
        self._waiting.appendleft(self._locked.pop())  # it begins a group, which takes the others along
        if self._task is None:
            self._start()

    async def drained(self) -> None:
        """Return when everything sent so far is answered."""
        while len(self):
            if self._task is not None:
                await asyncio.wait({self._task})
            else:
                await asyncio.sleep(AGAIN_SECONDS / 10)


class GroupCommitWriter:
    """The group commits of one process."""

    def __init__(self, core: Services) -> None:
        self._store = core.store
        self._clock = core.clock
        self._events = core.events
        self._is_stopping = False
        self.is_abandoned = False
        """Whether shutdown has stopped waiting for the store. Failed writes are no longer retried."""
        self._kept: set[Fence] = set()
        """Results that could not be written yet."""
        self._log = ErrorLog(
            logger,
            failed="outcomes cannot be written, they are kept",
            recovered="every outcome that was kept has been written",
        )
        self._dispatches = GroupCommit[Envelope, Accepted]("dispatches", self._accept)
        self._keyed = GroupCommit[Envelope, Accepted]("keyed dispatches", self._accept_keyed)
        self._claims = GroupCommit[tuple[ClaimRequest, str], ClaimResult]("claims", self._claim)
        self._blocking_claims = defaultdict[str, GroupCommit[tuple[ClaimRequest, str], ClaimResult]](
            lambda: GroupCommit("blocking claims", self._claim)
        )
        """By queue, so that a claim that waits for a lock delays no other queue."""
        self.settlements = GroupCommit[Settlement, RunState | None]("settlements", self._settle)
        """Records the ends of attempts. The answer is the run's new state, or None if another worker owns the run by
        then."""
        self.progress_updates = GroupCommit[ProgressUpdate, bool](
            "checkpoints", self._store.attempts.save_progress_updates, LOCKED_SECONDS
        )
        """Saves the progress and the checkpoints of running attempts."""
        self._registered: list[GroupCommit[Any, Any]] = []

    @property
    def last_error(self) -> str | None:
        """Why results cannot be written at present."""
        return self._log.last_error

    async def stop(self) -> None:
        """Take no more dispatches, and wait a few seconds for what is being written. Runs whose result cannot be
        written are rescued later."""
        self._is_stopping = True
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_CHANCE_SECONDS):
                await self.drained()
        self.is_abandoned = True
        for group in self._groups:
            group.timeout = 0
        await self.drained()

    async def drained(self) -> None:
        """Return when all that was given so far is written."""
        for group in self._groups:
            await group.drained()

    @property
    def is_idle(self) -> bool:
        return not any(map(len, self._groups))

    @property
    def _groups(self) -> Sequence[GroupCommit[Any, Any]]:
        claims = (self._claims, *self._blocking_claims.values())
        return *claims, *self._registered, self.progress_updates, self.settlements, self._keyed, self._dispatches

    def register(self, *groups: GroupCommit[Any, Any]) -> None:
        """Drain and stop a feature's group commits together with the engine's."""
        self._registered += groups

    def claim(self, asked: tuple[ClaimRequest, str]) -> asyncio.Future[ClaimResult]:
        """Claim due runs for an owner. Claims that take locks do not delay the others."""
        return (self._blocking_claims[asked[0].queue] if asked[0].may_block else self._claims).put(asked)

    def accept(self, envelope: Envelope) -> asyncio.Future[Accepted]:
        """Accept one dispatch. The answer comes after its commit. `NoRuntime` while the runtime closes."""
        if self._is_stopping:
            raise NoRuntime("this runtime is being closed: it takes no more dispatches")
        return (self._keyed if has_exclusive_key(envelope) else self._dispatches).put(envelope)

    async def _accept(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted | Exception]:
        try:
            answers = await self._store.dispatches.insert(envelopes)
        except StoreUnavailable as error:
            answers = await self._accept_again(envelopes, error)
        both = zip(envelopes, answers, strict=True)
        self._events.accepted([(envelope, answer) for envelope, answer in both if isinstance(answer, Accepted)])
        return answers

    async def _accept_again(
        self, envelopes: Sequence[Envelope], first: StoreUnavailable
    ) -> Sequence[Accepted | Exception]:
        """Try once more: only one connection may have died. If the first commit succeeded after all, the second finds
        the ids of this group, which are ours."""
        try:
            answers = await self._store.dispatches.insert(envelopes)
        except StoreUnavailable as error:
            error.may_have_committed |= first.may_have_committed
            return [error] * len(envelopes)
        for answer in answers:
            if isinstance(answer, StoreUnavailable):
                answer.may_have_committed |= first.may_have_committed
        return [
            replace(answer, existing=False) if isinstance(answer, Accepted) and answer.run_id == envelope.id else answer
            for answer, envelope in zip(answers, envelopes, strict=True)
        ]

    async def _accept_keyed(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted | Exception]:
        order = sorted(range(len(envelopes)), key=lambda index: envelopes[index].idempotency_key or "")
        answers = dict(zip(order, await self._accept([envelopes[index] for index in order]), strict=True))
        return [answers[index] for index in range(len(envelopes))]

    async def _claim(self, asked: Sequence[tuple[ClaimRequest, str]]) -> Sequence[ClaimResult]:
        owner, sent_at = asked[-1][1], self._clock.monotonic()  # a new lease replaces the one before
        results = await self._store.attempts.claim_due([request for request, _ in asked], owner)
        if self._clock.monotonic() - sent_at <= LATE_ANSWER_SECONDS:
            return results
        # After such a late answer, others may have taken the runs.
        ours = {claim.fence for claim in await self._store.attempts.running(owner)}
        return [replace(one, claims=[claim for claim in one.claims if claim.fence in ours]) for one in results]

    async def _settle(self, settlements: Sequence[Settlement]) -> Sequence[RunState | Exception | None]:
        try:
            try:
                states = await self._store.attempts.settle(settlements, skip_locked=True)
            except ValueRejected as error:
                if len(settlements) > 1:
                    raise
                settlements = [_without_content(settlements[0], error)]
                states = [await self._settle_without_content(settlements[0])]
        except Exception as error:
            if len(settlements) > 1 and await self._is_store_alive():
                raise SplitGroup from error  # one bad result must not delay the others
            return self._not_recorded(settlements, error)
        for settlement, state in zip(settlements, states, strict=True):
            if not isinstance(state, RowLocked):
                self._events.settled(settlement, state)
        if self._kept:
            self._kept.difference_update(settlement.fence for settlement in settlements)
            if not self._kept:
                self._log.clear()
        return states

    async def _settle_without_content(self, settlement: Settlement) -> RunState | RowLocked | None:
        try:
            [state] = await self._store.attempts.settle([settlement], skip_locked=True)
        except ValueRejected as error:  # it is the row of the run
            return await self._store.attempts.quarantine(settlement.fence, str(error))
        return state

    async def _is_store_alive(self) -> bool:
        try:
            await self._store.now()
        except Exception:
            return False
        return True

    def _not_recorded(self, settlements: Sequence[Settlement], error: Exception) -> list[Exception]:
        """Keep the results to write them later. If the runtime closes first, other workers rescue the runs."""
        if self.is_abandoned:
            return [error] * len(settlements)
        self._log.record(error)
        self._kept.update(settlement.fence for settlement in settlements)
        return [RetryItem()] * len(settlements)


def _without_content(settlement: Settlement, error: ValueRejected) -> Settlement:
    """The same end of an attempt without the result or error that the database cannot store."""
    refused = ErrorInfo(name="ResultInvalid", message=str(error))
    decision = replace(settlement.decision, reason=settlement.decision.reason or RESULT_REJECTED)
    return replace(settlement, decision=decision, result=None, error=refused, span_id=None)
