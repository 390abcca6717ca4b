"""What the dashboard asks a store: filters by content, groups of errors, statistics, and the acts of people."""

from __future__ import annotations

from datetime import timedelta

import pytest

from actorjobs._model.run import ErrorInfo, Outcome, RunFilter, RunState
from actorjobs._store import Store
from actorjobs._store.admin.audit import new_audit_entry
from actorjobs._store.records import AttemptStats, BacklogSample
from actorjobs._store.schema.tables import DURATION_BUCKETS
from actorjobs._store.search.statistics import HOUR, MINUTE, floor
from tests.store.conformance.support import (
    JOB,
    OWNER,
    QUEUE,
    StoreSetting,
    Travel,
    accepted,
    ending,
    envelope,
    run_id,
    settle,
    taken,
)

STACK = 'Traceback (most recent call last):\n  File "/srv/shop/mail.py", line {line}, in send\n    raise\n'


def failure(message: str, *, line: int = 7, name: str = "ConnectionError") -> ErrorInfo:
    return ErrorInfo(name=name, message=message, stack=STACK.format(line=line))


async def failed(store: Store, error: ErrorInfo, *, permanent: bool = True, **fields: object) -> str:
    """A run that has failed with this error."""
    claim = await taken(store, **fields)
    await settle(store, ending(claim, Outcome.FAILED, permanent=permanent, error=error))
    return claim.run_id


async def found(store: Store, **criteria: object) -> list[str]:
    return [run.id for run in await store.runs.list(RunFilter(**criteria), limit=10, cursor=None)]  # type: ignore[arg-type]


class Insight(StoreSetting):
    @pytest.mark.core
    async def test_errors_of_one_cause_are_one_group(self, store: Store, foreign: Store) -> None:
        first = await failed(store, failure("host 10.0.0.1 refused after 30 s"))
        second = await failed(
            store, failure("host 10.0.0.2 refused after 9 s", line=8), permanent=False, max_attempts=3
        )
        other = await failed(store, failure("host 10.0.0.2 refused after 9 s", name="OSError"))
        await failed(foreign, failure("host 10.0.0.1 refused after 30 s"))
        groups = {group.error.name: group for group in await store.errors.list()}
        group = groups["ConnectionError"]
        assert (group.job, group.dead_lettered, group.retrying, group.example) == (JOB, 1, 1, second)
        assert (groups["OSError"].dead_lettered, groups["OSError"].example) == (1, other)
        assert await found(store, error=(group.id,)) == [second, first]
        assert [one.id for one in await store.errors.list(group.id)] == [group.id]

    async def test_a_run_that_goes_on_leaves_its_group(self, store: Store) -> None:
        run_id = await failed(store, failure("no"))
        assert len(await store.errors.list()) == 1
        await store.runs.reopen(run_id, None, None)
        assert await store.errors.list() == []

    @pytest.mark.core
    async def test_runs_are_found_by_their_payload_key_and_worker(self, store: Store) -> None:
        payload = {"order": {"id": 1042, "paid": True}, "lines": ["tea", "milk"], "a b": "Grüße"}
        [wanted] = await accepted(store, envelope(payload=payload, idempotency_key="k-1"))
        await accepted(store, envelope(payload={"order": {"id": 10423}}), envelope(payload=None))
        held = (await taken(store)).run_id
        for path, text in (("order.id", "1042"), ("order.paid", "true"), ("lines.1", "milk"), ("a b", "Grüße")):
            assert await found(store, payload={path: text}) == [wanted], path
        assert await found(store, payload={"order.id": "1042", "lines.0": "milk"}) == []
        assert await found(store, idempotency_key="k-1") == [wanted]
        assert await found(store, worker=OWNER) == [held]

    @pytest.mark.core
    async def test_counts_add_up_by_minute_and_hour(self, store: Store, twin: Store, travel: Travel) -> None:
        steps = [0] * (len(DURATION_BUCKETS) + 1)
        one = AttemptStats(succeeded=2, failed=1, dead_lettered=1, within=[3, *steps[1:]])
        began = await store.now()
        await store.statistics.add({(QUEUE, JOB): one})
        await twin.statistics.add({(QUEUE, JOB): one, (QUEUE, "other"): one})
        await travel(60.0)
        await store.statistics.add({(QUEUE, JOB): one})
        minutes = await store.statistics.since(began, MINUTE)
        assert [(m.at, m.job, m.succeeded, m.within[0]) for m in minutes] == [
            (floor(began, MINUTE), "other", 2, 3),
            (floor(began, MINUTE), JOB, 4, 6),
            (floor(began, MINUTE) + timedelta(minutes=1), JOB, 2, 3),
        ]
        hours = await store.statistics.since(began, HOUR)
        assert sum(hour.succeeded for hour in hours) == 8
        assert sum(hour.dead_lettered for hour in hours) == 4

    async def test_old_statistics_are_deleted(self, store: Store, travel: Travel) -> None:
        began = await store.now()
        await store.statistics.add({(QUEUE, JOB): AttemptStats(succeeded=1, within=[0] * (len(DURATION_BUCKETS) + 1))})
        await travel(4 * 3600.0)
        await store.retention.purge(dict.fromkeys(RunState), 10)
        assert await store.statistics.since(began, MINUTE) == []
        assert len(await store.statistics.since(began, HOUR)) == 1

    @pytest.mark.core
    async def test_what_waits_is_kept_by_the_minute_for_a_day(
        self, store: Store, twin: Store, foreign: Store, travel: Travel
    ) -> None:
        began = await store.now()
        assert await store.statistics.record_backlog({QUEUE: 3, "empty": 0}) == began
        await twin.statistics.record_backlog({QUEUE: 4})  # at the same time as the other
        await foreign.statistics.record_backlog({QUEUE: 5})
        await travel(60.0)
        await twin.statistics.record_backlog({QUEUE: 6, "other": 1})
        minute = floor(began, MINUTE)
        later = minute + timedelta(minutes=1)
        whole, first, *rest = await store.statistics.waiting(began)
        assert (whole, first) == tuple(BacklogSample(at=minute, queue=queue, waiting=3) for queue in ("", QUEUE))
        found = {(one.at, one.queue, one.waiting) for one in rest}
        assert found == {(later, "", 7), (later, QUEUE, 6), (later, "other", 1)}
        assert [*await store.statistics.waiting(later)] == rest
        await travel(86400.0)
        await store.retention.purge(dict.fromkeys(RunState), 10)
        assert {one.at for one in await store.statistics.waiting(began)} <= {later}

    @pytest.mark.core
    async def test_an_operation_is_seen_and_stopped_everywhere(self, store: Store, twin: Store, foreign: Store) -> None:
        act = await store.operations.begin("cancel", "job:mail", scope="acme")
        assert await store.operations.report_progress(act, 62, 100) is None
        known = await twin.operations.get(act)
        assert known is not None
        assert (known.scope, known.processed, known.total, known.is_finished, known.error) == (
            "acme",
            62,
            100,
            False,
            None,
        )
        assert await foreign.operations.get(act) is None
        await foreign.operations.stop(act, "eve")
        assert await store.operations.report_progress(act, 70, 100) is None
        await twin.operations.stop(act, "bob")
        assert await store.operations.report_progress(act, 80, 100) == "bob"
        await store.operations.finish(
            act, runs=78, processed=80, total=100, failed=[("a", "no"), ("b", "x" * 999)], error="?"
        )
        ended = await twin.operations.get(act)
        assert ended is not None
        assert (ended.is_finished, ended.runs, ended.processed, ended.error, ended.stopped_by) == (
            True,
            78,
            80,
            "?",
            "bob",
        )
        assert (ended.failed["a"], len(ended.failed["b"])) == ("no", 300)

    async def test_an_operation_ends_with_its_process(self, store: Store, twin: Store, travel: Travel) -> None:
        act = await store.operations.begin("cancel", "job:mail")
        await store.operations.report_progress(act, 1062, 2000)
        await travel(60.0)
        known = await twin.operations.get(act)
        assert known is not None
        assert (known.is_finished, known.error) == (True, "its process ended after 1,062 of 2,000 runs: start it again")
        await store.operations.report_progress(act, 1063, 2000)  # it was only slow
        known = await twin.operations.get(act)
        assert known is not None
        assert not known.is_finished

    async def test_failures_are_counted_by_the_half_hour(self, store: Store) -> None:
        now = await store.now()
        half = floor(now, 1800) - timedelta(hours=5)
        for number, minutes in enumerate((2, 14, 28, 32, 58, -60 * 24)):
            digits = f"{int((half + timedelta(minutes=minutes)).timestamp() * 1000):012x}"
            await failed(store, failure("no"), id=f"{digits[:8]}-{digits[8:]}{run_id()[13:-1]}{number}")
        [group] = await store.errors.list()
        assert (await store.errors.recent_counts())[group.id] == {half: 3, half + timedelta(minutes=30): 2}

    async def test_acts_are_on_record(self, store: Store, foreign: Store) -> None:
        await store.audit.add([new_audit_entry("ann", "pause", "queue mail", reason="the server is down")])
        await store.audit.add([new_audit_entry("bob", "retry", "job:mail", runs=3)])
        await foreign.audit.add([new_audit_entry("eve", "retry", "job:mail")])
        assert [(act.principal, act.action, act.target, act.runs, act.reason) for act in await store.audit.list(5)] == [
            ("bob", "retry", "job:mail", 3, None),
            ("ann", "pause", "queue mail", None, "the server is down"),
        ]
