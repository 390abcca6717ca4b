"""Group commit: its groups, its order, and its handling of failed and locked items."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine import group_commit
from actorjobs._engine.events import Subscriber
from actorjobs._engine.group_commit import GroupCommit, GroupCommitWriter, GroupedLookup, RetryItem
from actorjobs._model.claims import ClaimRequest, ClaimResult, Settlement
from actorjobs._model.lifecycle import RESULT_REJECTED
from actorjobs._model.run import Accepted, Envelope, ErrorInfo, Outcome, ReceivedEnvelope, RunState
from actorjobs._store.execution.dispatches import Notified
from actorjobs._store.sql.database import LockTimeout, RowLocked
from actorjobs.errors import NoRuntime, ValueRejected
from tests.store.conformance.support import OWNER, QUEUE, build_settlement, envelope, row_to_claim
from tests.support.engine import SettlingClock, build_services, new_claims

caller = ContextVar("caller", default="unset")


@pytest.fixture
async def clock(monkeypatch: pytest.MonkeyPatch) -> SettlingClock:
    clock = SettlingClock()
    clock.replace_real_time(monkeypatch, group_commit)
    return clock


def outage(*, may_have_committed: bool = False) -> aj.StoreUnavailable:
    error = aj.StoreUnavailable("The connection was lost.")
    error.may_have_committed = may_have_committed
    return error


class Table:
    """A commit function that records its groups, and that fails or waits on demand."""

    def __init__(self, write: Callable[[Any], Any] = str.upper) -> None:
        self.write = write
        self.groups: list[list[Any]] = []
        self.responses: list[Any] = []
        """An error to raise or a list to return, for each of the next groups."""
        self.may_commit = asyncio.Event()
        self.may_commit.set()

    async def __call__(self, items: Sequence[Any], *_arguments: object, **_options: object) -> Any:
        self.groups.append(list(items))
        await self.may_commit.wait()
        if not self.responses:
            return [self.write(item) for item in items]
        response = self.responses.pop(0)
        if isinstance(response, Exception):
            raise response
        return response


class TestGroupCommit:
    async def test_items_accumulate_during_a_commit_and_get_their_results_after_it(self, clock: SettlingClock) -> None:
        table = Table()
        table.may_commit.clear()
        group = GroupCommit[str, str]("test", table)
        futures = [group.put("a")]
        await clock.settle()
        futures += [group.put("b"), group.put("c")]
        await clock.settle()
        assert (table.groups, len(group), futures[0].done()) == ([["a"]], 3, False)
        table.may_commit.set()
        await clock.settle()
        assert table.groups == [["a"], ["b", "c"]]
        assert ([future.result() for future in futures], len(group)) == (["A", "B", "C"], 0)

    async def test_group_has_at_most_five_hundred_items(self, clock: SettlingClock) -> None:
        table = Table(str)
        group = GroupCommit[int, str]("test", table)
        for number in range(501):
            group.put(number)
        await clock.settle()
        assert table.groups == [list(range(500)), [500]]

    async def test_bad_item_fails_only_its_own_caller(self, clock: SettlingClock) -> None:
        table = Table(int)
        group = GroupCommit[str, int]("test", table)
        results = asyncio.gather(*map(group.put, ["1", "x", "3", "4"]), return_exceptions=True)
        await clock.settle()
        first, error, *rest = results.result()
        assert (first, type(error), rest) == (1, ValueError, [3, 4])
        assert table.groups == [["1", "x", "3", "4"], ["1", "x"], ["1"], ["x"], ["3", "4"]]

    async def test_outage_fails_the_group_without_bisecting_it(self, clock: SettlingClock) -> None:
        table = Table()
        table.responses = [error := outage()]
        group = GroupCommit[str, str]("test", table)
        futures = [group.put("a"), group.put("b")]
        await clock.settle()
        assert [future.exception() for future in futures] == [error, error]

    async def test_item_of_a_canceled_caller_is_still_written(self, clock: SettlingClock) -> None:
        table = Table()
        table.responses = [[RetryItem(), "B"]]
        group = GroupCommit[str, str]("test", table)
        group.put("a").cancel()
        other = group.put("b")
        await clock.advance(0.5)
        assert (table.groups, other.result(), len(group)) == ([["a", "b"], ["a"]], "B", 0)

    async def test_commit_does_not_inherit_the_context_of_a_caller(self, clock: SettlingClock) -> None:
        caller.set("the test")
        future = GroupCommit[str, str]("test", Table(lambda _item: caller.get())).put("a")
        await clock.settle()
        assert future.result() == "unset"

    async def test_canceled_commit_is_repeated_in_order(self, clock: SettlingClock) -> None:
        table = Table()
        table.may_commit.clear()
        group = GroupCommit[str, str]("canceled commit", table)
        group.put("a")
        group.put("b")
        await clock.settle()
        group.put("c")
        [task] = [task for task in asyncio.all_tasks() if task.get_name() == "canceled commit"]
        task.cancel()
        table.may_commit.set()
        await clock.settle()
        assert (table.groups, len(group)) == ([["a", "b"], ["a", "b", "c"]], 0)

    async def test_failed_items_are_resent_together_after_half_a_second(self, clock: SettlingClock) -> None:
        table = Table()
        table.responses = [[RetryItem()], [RetryItem()], [RetryItem(), "B"]]
        group = GroupCommit[str, str]("test", table)
        first = group.put("a")
        await clock.advance(0.25)
        group.put("b")
        await clock.settle()
        assert (table.groups, len(group), group.is_writing) == ([["a"], ["b"]], 2, False)
        for _ in range(2):
            await clock.advance(0.25)
            assert table.groups[2:] == [["a", "b"]]
        await clock.advance(0.25)
        assert (first.result(), len(group)) == ("A", 0)

    async def test_retry_does_not_start_a_second_commit_at_the_same_time(self, clock: SettlingClock) -> None:
        table = Table()
        table.responses = [[RetryItem(), RowLocked()]]
        group = GroupCommit[str, str]("test", table)
        group.put("failed")
        group.put("locked")
        clock.skip(0.25)
        await clock.settle()
        table.may_commit.clear()
        group.put("new")
        await clock.advance(1)
        assert table.groups[1:] == [["locked", "new"]]
        table.may_commit.set()
        await clock.settle()
        assert table.groups[1:] == [["locked", "new"], ["failed"]]

    async def test_locked_items_back_off_for_as_long_as_the_newest_has_waited(self, clock: SettlingClock) -> None:
        def write(item: str) -> RowLocked:
            if item == "new":
                tries.append(clock.monotonic() - queued_at)
            return RowLocked()

        tries: list[float] = []
        table = Table(write)
        group = GroupCommit[str, str]("test", table)
        group.put("old")
        clock.skip(10)
        queued_at = clock.monotonic()
        group.put("new")
        clock.skip(0.125)
        for _ in range(15):
            await clock.advance(0.125)
        assert tries == [0.125, 0.25, 0.5, 1.0, 1.5, 2.0]
        assert table.groups == [["old", "new"]] * 6
        assert (len(group), group.is_writing) == (2, True)

    async def test_locked_item_fails_at_the_timeout(self, clock: SettlingClock) -> None:
        future = GroupCommit[str, str]("test", Table(lambda _item: RowLocked()), timeout=2).put("a")
        clock.skip(1.5)
        await clock.settle()
        assert not future.done()
        await clock.advance(0.5)
        assert isinstance(future.exception(), LockTimeout)

    async def test_drain_waits_for_retries_only_on_request(self, clock: SettlingClock) -> None:
        table = Table()
        table.may_commit.clear()
        table.responses = [[RetryItem()]]
        group = GroupCommit[str, str]("test", table)
        group.put("a")
        drains = [asyncio.create_task(group.drain(retries=False)), asyncio.create_task(group.drain())]
        await clock.settle()
        assert [drain.done() for drain in drains] == [False, False]
        table.may_commit.set()
        await clock.settle()
        assert [drain.done() for drain in drains] == [True, False]
        await clock.advance(0.5)
        await clock.advance(0.5)
        assert drains[1].done()


@pytest.mark.parametrize(("is_external", "groups"), [(False, [["a", "b"]]), (True, [["a"], ["b"]])])
async def test_lookups_are_grouped_by_kind_except_on_an_external_database(
    is_external: bool, groups: list[list[str]]
) -> None:
    store: Any = SimpleNamespace(is_external=is_external)
    look_up = GroupedLookup(store)
    names = Table()
    failing = Table(KeyError)
    assert await asyncio.gather(look_up(names, "a"), look_up(names, "b")) == ["A", "B"]
    with pytest.raises(KeyError):
        await look_up(failing, "c")
    assert names.groups == groups


class Writer(Subscriber):
    """A `GroupCommitWriter` on a store whose operations are `Table` objects."""

    def __init__(self, clock: SettlingClock) -> None:
        self.inserts = Table(lambda item: Accepted(run_id=item.id, existing=False))
        self.claims = Table(lambda request: ClaimResult(claims=new_claims(request.queue), next_due=0))
        self.settlements = Table(lambda settlement: settlement.decision.state)
        self.progress = Table(bool)
        self.owners: list[str] = []
        self.still_owned: list[str] = []
        self.reported: list[tuple[Settlement, RunState | None]] = []
        attempts = SimpleNamespace(
            claim_due=self._claim_due, running=self._running, settle=self._settle, save_progress_updates=self.progress
        )
        store = SimpleNamespace(dispatches=SimpleNamespace(insert=self.inserts), attempts=attempts, now=self._now)
        services = build_services(store, clock)
        services.events.subscribe(self)
        self.notifier: Any = services.notifier
        self.writer = GroupCommitWriter(services, lease=3)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        self.reported.append((settlement, state))

    def claim(self, queue: str, owner: str = OWNER, **options: bool) -> asyncio.Future[ClaimResult]:
        return self.writer.claim((ClaimRequest(queue=queue, jobs={}, limit=1, **options), owner))

    def succeed(self, run_id: str) -> asyncio.Future[RunState | None]:
        return self.writer.settlements.put(build_settlement(row_to_claim(run_id)))

    async def _claim_due(self, requests: Sequence[ClaimRequest], owner: str) -> Any:
        self.owners.append(owner)
        return await self.claims(requests)

    async def _running(self, owner: str) -> Any:
        return new_claims(*self.still_owned, owner=owner)

    async def _settle(self, settlements: Sequence[Settlement], *, skip_locked: bool = False) -> Any:
        assert skip_locked, "A settlement must never wait for a locked run."
        return await self.settlements(settlements)

    async def _now(self) -> None:
        """Respond to the check of whether the store is available."""


@pytest.fixture
def writes(clock: SettlingClock) -> Writer:
    return Writer(clock)


def found(item: Envelope) -> Accepted:
    return Accepted(run_id=item.id, existing=True)


class TestDispatches:
    async def test_keyed_dispatches_are_inserted_separately_in_dispatch_order(self, writes: Writer) -> None:
        envelopes = [envelope(idempotency_key=key) for key in "bca"] + [envelope(unique={}), envelope()]
        results = await asyncio.gather(*map(writes.writer.enqueue_dispatch, envelopes))
        assert [result.run_id for result in results] == [item.id for item in envelopes]
        keys = [[item.idempotency_key for item in group] for group in writes.inserts.groups]
        assert keys == [["b", "c", "a", None], [None]]

    async def test_job_messages_share_one_group_per_queue_with_or_without_keys(self, writes: Writer) -> None:
        fields = [{"idempotency_key": "b"}, {}, {"idempotency_key": "a"}, {"queue": "other"}]
        envelopes = [ReceivedEnvelope(**dict(envelope(**values)), body_digest="") for values in fields]
        await asyncio.gather(*map(writes.writer.enqueue_dispatch, envelopes))
        assert writes.inserts.groups == [envelopes[:3], envelopes[3:]]

    async def test_only_committed_runs_are_announced(self, writes: Writer) -> None:
        good = envelope()
        writes.inserts.responses = [[ValueError(), Accepted(run_id=good.id, existing=False)]]
        await asyncio.gather(*map(writes.writer.enqueue_dispatch, [envelope(), good]), return_exceptions=True)
        [(_, attempts, _)] = writes.notifier.notified
        assert [attempt.run_id for attempt in attempts] == [good.id]

    async def test_insert_that_has_notified_other_workers_only_wakes_this_one(self, writes: Writer) -> None:
        writes.inserts.responses = [Notified([Accepted(run_id="a", existing=False)])]
        await writes.writer.enqueue_dispatch(envelope())
        assert (writes.notifier.woken, writes.notifier.notified) == ([QUEUE], [])

    @pytest.mark.parametrize("may_have_committed", [False, True])
    async def test_retried_insert_reports_as_new_only_a_run_that_it_may_have_created(
        self, writes: Writer, may_have_committed: bool
    ) -> None:
        own = envelope()
        writes.inserts.responses = [outage(may_have_committed=may_have_committed), [found(own), found(envelope())]]
        results = await asyncio.gather(*map(writes.writer.enqueue_dispatch, [own, envelope()]))
        assert [result.existing for result in results] == [not may_have_committed, True]

    async def test_retried_insert_leaves_a_job_message_to_be_compared_with_its_run(self, writes: Writer) -> None:
        message = ReceivedEnvelope(**dict(envelope()), body_digest="digest")
        writes.inserts.responses = [outage(may_have_committed=True), [found(message)]]
        assert (await writes.writer.enqueue_dispatch(message)).existing

    @pytest.mark.parametrize(("first", "second"), [(False, False), (True, False), (False, True)])
    async def test_second_failure_reports_whether_either_try_may_have_committed(
        self, writes: Writer, first: bool, second: bool
    ) -> None:
        for response in (outage(may_have_committed=second), [outage(may_have_committed=second)]):
            writes.inserts.responses = [outage(may_have_committed=first), response]
            with pytest.raises(aj.StoreUnavailable) as caught:
                await writes.writer.enqueue_dispatch(envelope())
            assert caught.value.may_have_committed is (first or second)


class TestClaims:
    async def test_claims_share_a_statement_under_the_newest_lease(self, writes: Writer) -> None:
        await asyncio.gather(writes.claim("a", "old lease"), writes.claim("b", "new lease"))
        assert writes.owners == ["new lease"]

    @pytest.mark.parametrize("option", ["partitioned", "poison_candidates"])
    async def test_claim_that_may_block_delays_no_other_queue(self, writes: Writer, option: str) -> None:
        await asyncio.gather(writes.claim("a"), *(writes.claim(queue, **{option: True}) for queue in "bc"))
        assert [[request.queue for request in group] for group in writes.claims.groups] == [["a"], ["b"], ["c"]]

    @pytest.mark.parametrize(("seconds", "started"), [(1.0, [["kept"], ["rescued"]]), (1.25, [["kept"], []])])
    async def test_claim_that_took_longer_than_a_heartbeat_keeps_only_runs_it_still_owns(
        self, writes: Writer, clock: SettlingClock, seconds: float, started: list[list[str]]
    ) -> None:
        writes.still_owned = ["kept"]
        writes.claims.may_commit.clear()
        results = asyncio.gather(writes.claim("kept"), writes.claim("rescued"))
        await clock.advance(seconds)
        writes.claims.may_commit.set()
        assert [[claim.run_id for claim in result.claims] for result in await results] == started
        assert [result.next_due for result in await results] == [0, 0]


class TestSettlements:
    async def test_locked_run_is_reported_only_once_it_is_settled(self, writes: Writer, clock: SettlingClock) -> None:
        writes.settlements.responses = [[RowLocked(), None]]
        results = asyncio.gather(writes.succeed("locked"), writes.succeed("stale"))
        await clock.advance(0.5)
        assert results.result() == ["succeeded", None]
        reported = [(settlement.claim.run_id, state) for settlement, state in writes.reported]
        assert reported == [("stale", None), ("locked", "succeeded")]

    @pytest.mark.parametrize(
        ("outcome", "reason"), [(Outcome.SUCCEEDED, RESULT_REJECTED), (Outcome.FAILED, "exhausted")]
    )
    async def test_rejected_content_is_replaced_by_the_rejection(
        self, writes: Writer, outcome: Outcome, reason: str
    ) -> None:
        error = ErrorInfo(name="ValueError", message="\0")
        settlement = build_settlement(row_to_claim("a", max_attempts=1), outcome, result="1", error=error, log="text")
        writes.settlements.responses = [ValueRejected("Too long.")]
        state = await writes.writer.settlements.put(settlement)
        decision = replace(settlement.decision, reason=reason)
        rejection = ErrorInfo(name="ResultInvalid", message="Too long.")
        expected = replace(settlement, decision=decision, result=None, error=rejection, log=None)
        assert (writes.settlements.groups[-1], writes.reported) == ([expected], [(expected, state)])

    async def test_error_is_reported_until_every_failed_settlement_is_recorded(
        self, writes: Writer, clock: SettlingClock
    ) -> None:
        writes.settlements.responses = [KeyError(), KeyError(), KeyError(), KeyError(), KeyError()]
        first = writes.succeed("a")
        second = writes.succeed("b")
        await clock.advance(0.5)
        assert (first.done(), second.done(), writes.writer.last_error) == (False, True, "KeyError: ")
        assert (writes.writer.is_idle, writes.writer.is_writing) == (False, False)
        writes.writer.retry()
        await clock.settle()
        assert (first.result(), writes.writer.last_error, writes.writer.is_idle) == ("succeeded", None, True)


class TestStop:
    @pytest.mark.parametrize(
        "kind", ["dispatch", "keyed", "claim", "separate claim", "progress", "settlement", "feature"]
    )
    async def test_stopping_rejects_dispatches_and_waits_for_every_kind_of_write(
        self, writes: Writer, clock: SettlingClock, kind: str
    ) -> None:
        writer = writes.writer
        start_write: dict[str, Callable[[], asyncio.Future[Any]]] = {
            "dispatch": lambda: writer.enqueue_dispatch(envelope()),
            "keyed": lambda: writer.enqueue_dispatch(envelope(idempotency_key="key")),
            "claim": lambda: writes.claim(QUEUE),
            "separate claim": lambda: writes.claim(QUEUE, partitioned=True),
            "progress": lambda: writer.progress_updates.put((row_to_claim("a").fence, "progress", "{}")),
            "settlement": lambda: writes.succeed("a"),
            "feature": lambda: writer.new_group("feature", writes.progress).put("item"),
        }
        may_commit = asyncio.Event()
        for table in (writes.inserts, writes.claims, writes.progress, writes.settlements):
            table.may_commit = may_commit
        write = start_write[kind]()
        stopping = asyncio.create_task(writer.stop())
        await clock.advance(60)
        assert (stopping.done(), writer.is_writing, writer.is_idle) == (False, True, False)
        with pytest.raises(NoRuntime):
            writer.enqueue_dispatch(envelope())
        may_commit.set()
        await clock.settle()
        assert (stopping.done(), write.exception()) == (True, None)

    @pytest.mark.parametrize(("is_locked", "kind"), [(False, aj.StoreUnavailable), (True, LockTimeout)])
    async def test_stopping_retries_a_settlement_for_five_seconds(
        self, writes: Writer, clock: SettlingClock, is_locked: bool, kind: type[Exception]
    ) -> None:
        writes.settlements.responses = [[RowLocked()] if is_locked else outage() for _ in range(100)]
        write = writes.succeed("a")
        clock.skip(1)
        stopping = asyncio.create_task(writes.writer.stop())
        await clock.advance(4.75)
        assert not write.done()
        for seconds in (0.25, 0.5, 0.5):
            await clock.advance(seconds)
        assert (stopping.done(), type(write.exception())) == (True, kind)


async def test_write_of_a_handler_waits_for_a_lock_only_until_its_timeout(writes: Writer, clock: SettlingClock) -> None:
    writes.progress.write = lambda _item: RowLocked()
    progress = writes.writer.progress_updates.put((row_to_claim("a").fence, "progress", "{}"))
    feature = writes.writer.new_group("feature", writes.progress, timeout=30).put("item")
    clock.skip(29.5)
    await clock.settle()
    assert (progress.done(), feature.done()) == (False, False)
    await clock.advance(0.5)
    assert (type(progress.exception()), type(feature.exception())) == (LockTimeout, LockTimeout)
