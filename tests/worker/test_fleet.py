"""Many workers on one database: few of them ask, few are woken, each has few connections, and no run is missed."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from typing import Any

import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._brokers import notifier
from actorjobs._model.claims import ClaimRequest
from actorjobs._store import Store
from actorjobs._store.backends.postgres import dialect as postgres_dialect
from actorjobs._store.queues import state as queue_store
from actorjobs._store.queues.state import QueueStore
from actorjobs._store.records import Notification
from actorjobs._store.sql import pooled
from actorjobs._support.clock import VirtualClock
from actorjobs._worker import heartbeat
from actorjobs._worker.worker import Worker
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until


@aj.job("fleet:echo", queue="far")
async def echo(number: int) -> int:
    return number


@aj.job("fleet:endless", queue="far")
async def endless() -> None:
    await asyncio.sleep(3600)


@aj.job("fleet:limited", queue="far", limits=[aj.Concurrency(1)])
async def limited() -> None: ...


def one(url: str, queue: str = "far") -> aj.Runtime:
    jobs = [echo, endless, limited] if queue == "limited" else [echo, endless] if queue == "far" else []
    return aj.Runtime(store=url, jobs=jobs, queues={"far" if jobs else queue: 1}, grace=0)


def worker_of(runtime: aj.Runtime) -> Worker:
    found = runtime._open_one.worker
    assert found is not None
    return found


def is_resting(runtime: aj.Runtime) -> bool:
    told = worker_of(runtime).core.notifier
    return told._rested_at > told._looked_at


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """All happens ten times as often, but a worker that rests never asks by itself."""
    monkeypatch.setattr("actorjobs._worker.maintenance.poll.POLL_INTERVAL", 0.09)
    monkeypatch.setattr(notifier, "AWAKE_SECONDS", 0.3)
    monkeypatch.setattr(notifier, "REPEAT_SECONDS", 0.15)
    monkeypatch.setattr(queue_store, "RECENT_CLAIM_SECONDS", 0.2)
    monkeypatch.setattr(notifier, "REST_SECONDS", math.inf)
    monkeypatch.setattr(notifier, "LOOKED_SECONDS", math.inf)


@pytest.fixture
def quiet(monkeypatch: pytest.MonkeyPatch) -> Callable[[aj.Runtime], bool]:
    """Whether the pool of "far" waits, and will not poll by itself."""
    waiting, wait = set[notifier.Notifier](), notifier.Notifier.wait

    async def noted(told: notifier.Notifier, queue: str, slots: int, timeout: float | None) -> int:
        if queue == "far" and timeout is None and told.has_recent_poll(queue):
            waiting.add(told)
        try:
            return await wait(told, queue, slots, timeout)
        finally:
            waiting.discard(told)

    monkeypatch.setattr(notifier.Notifier, "wait", noted)
    return lambda runtime: worker_of(runtime).core.notifier in waiting


@asynccontextmanager
async def fleet(url: str, *queues: str) -> AsyncGenerator[Sequence[aj.Runtime]]:
    """Three watchers that serve another queue, and younger workers that rest."""
    async with AsyncExitStack() as stack:
        workers = [await stack.enter_async_context(one(url, queue)) for queue in ("near", "near", "near", *queues)]
        await until(lambda: all(map(is_resting, workers[3:])))
        yield workers[3:]


async def test_watchers_tell_a_resting_worker_what_nobody_else_does(
    postgres_url: str, quiet: Callable[[aj.Runtime], bool]
) -> None:
    async with fleet(postgres_url, "far") as [far], one(postgres_url).client() as office:
        await until(lambda: quiet(far))
        async with office.store.engine.begin() as plain:
            with office.override():
                deferred = await echo.options(tx=plain).dispatch(1)
        assert await deferred.result(timeout=TIMEOUT_SECONDS) == 1
        await until(lambda: is_resting(far))
        assert await (await office.dispatch(echo.options(delay=0.5).envelope(2))).result(timeout=TIMEOUT_SECONDS) == 2
        await until(lambda: is_resting(far))
        await office.queues.scale("far", 3)
        await until(lambda: far.statistics()["far"].concurrency == 3)
        await office.queues.pause("far")
        held = await office.dispatch(echo.envelope(3))
        await until(lambda: far.statistics()["far"].is_paused and is_resting(far))
        await office.queues.resume("far")
        assert await held.result(timeout=TIMEOUT_SECONDS) == 3
        await until(lambda: is_resting(far))
        running = await office.dispatch(endless)
        await until(lambda: far.statistics()["far"].busy)
        await office.runs.cancel(running.id)
        await until(lambda: not far.statistics()["far"].busy)


async def test_a_run_with_limits_is_found_without_a_notification(
    every_url: str, quiet: Callable[[aj.Runtime], bool]
) -> None:
    async with one(every_url, "limited") as runtime, one(every_url, "limited").client() as office:
        await until(lambda: quiet(runtime))
        async with office.store.engine.begin() as plain:
            with office.override():
                deferred = await limited.options(tx=plain).dispatch()
        await deferred.result(timeout=TIMEOUT_SECONDS)


async def test_workers_rest_while_a_run_waits_for_a_paused_tenant(
    postgres_url: str, quiet: Callable[[aj.Runtime], bool]
) -> None:
    async with fleet(postgres_url, "far") as [far], one(postgres_url).client() as office:
        await office.limits.pause("tenant=acme")
        await until(lambda: far.store.limits.partitions.settings)
        held = await office.dispatch(echo.options(tenant="acme").envelope(1))

        async def is_in_its_lane() -> bool:
            return any(limit.waiting for limit in await office.store.limits.usage())

        await becomes(is_in_its_lane)
        await until(lambda: is_resting(far) and quiet(far))
        await office.limits.resume("tenant=acme")
        assert await held.result(timeout=TIMEOUT_SECONDS) == 1


async def test_a_slot_that_another_queue_frees_is_found(every_url: str, quiet: Callable[[aj.Runtime], bool]) -> None:
    """Nobody notifies of that."""
    may_end = asyncio.Event()

    @aj.job("fleet:shared", queue="far", limits=[aj.Concurrency(1)])
    async def shared() -> None:
        await may_end.wait()

    near, far = (aj.Runtime(store=every_url, jobs=[shared], queues={name: 1}, grace=0) for name in ("near", "far"))
    async with near:
        await near.dispatch(shared.options(queue="near").envelope())
        await until(lambda: near.statistics()["near"].busy)
        held = await near.dispatch(shared.envelope())
        async with far:
            await until(lambda: quiet(far))
            may_end.set()
            await held.result(timeout=TIMEOUT_SECONDS)


async def test_a_watcher_names_few_workers_for_a_lone_delayed_run(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    told, clock = list[tuple[object, ...]](), VirtualClock()
    monkeypatch.setattr(notifier, "AWAKE_SECONDS", 3.0)
    async with one(postgres_url).client() as office:
        watcher = notifier.Notifier(store=office.store, clock=clock, random=Random())
        watcher.listener = notifier.Listener(poll_now=lambda: told.append(("look",)))
        monkeypatch.setattr(Store, "notify", lambda _store, *news: told.append(news))
        await watcher.listen([])
        for seconds in (1.9, 0.9):
            watcher._tell_others("far", seconds, clock.monotonic())
            assert told == []
            await clock.advance(1.0 if seconds > 1 else 1.1)
        assert told == [("far", 1), ("look",)]
        watcher._tell_others("far", 0.5, clock.monotonic())  # another one follows
        assert told[2:] == [("far",)]


async def test_a_young_worker_with_other_schedules_watches_too(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """As the first worker of a release with a new schedule does. The old ones do not make its runs."""
    monkeypatch.setattr(heartbeat, "HEARTBEAT_INTERVAL", 0.2)
    new = aj.Runtime(store=every_url, jobs=[echo], schedules=[aj.Schedule("new", job=echo.envelope(1), every=1)])
    async with one(every_url, "near"), one(every_url, "near"), one(every_url, "near"), new:
        await until(lambda: new.statistics()["far"].performed)


async def test_only_watchers_look_while_nothing_happens(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    looks, look = Counter[bool](), QueueStore.poll

    async def counted(queues: QueueStore, owner: str, names: Sequence[str] | None) -> Any:
        looks[names is None] += 1
        return await look(queues, owner, names)

    async def is_quiet() -> bool:
        looks.clear()
        await until(lambda: looks[True] >= 12)
        return not looks[False]

    monkeypatch.setattr(QueueStore, "poll", counted)
    async with fleet(postgres_url, "far", "far"):
        await becomes(is_quiet)


async def test_few_runs_name_few_workers_of_their_queue(postgres_url: str) -> None:
    async with fleet(postgres_url, "far", "far", "far") as workers, one(postgres_url).client() as office:
        heard, ids = asyncio.Queue[Notification](), {worker_of(runtime).lease.owner for runtime in workers}

        async def named(count: float) -> set[str]:
            office.store.notify("far", count)
            while (news := await heard.get()).queue != "far":
                pass
            return set(news.workers)

        async def are_all_chosen() -> bool:
            chosen = [await named(1) for _ in range(10)]
            assert all(few <= ids for few in chosen)
            return {len(few) for few in chosen} == {2} and set[str]().union(*chosen) == ids

        async with office.store.listen(heard.put_nowait):
            await heard.get()
            await becomes(are_all_chosen)
            assert await named(2) == await named(math.inf) == set()


async def test_a_named_worker_without_a_free_slot_tells_all(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    told = list[tuple[object, ...]]()
    async with one(postgres_url) as runtime:
        listening, owner = worker_of(runtime).core.notifier, str(worker_of(runtime).lease.owner)
        monkeypatch.setattr(Store, "notify", lambda _store, *news: told.append(news))
        listening._heard(Notification("far", [owner, "spare"]))
        assert told == []
        await endless.dispatch()
        await until(lambda: runtime.statistics()["far"].busy and not listening.is_overdue("far"))
        told.clear()
        for named in (["other", "spare"], ["other", owner], [owner, "spare"]):
            listening._heard(Notification("far", named))
        assert told == [("far",)]


def connections_of(runtime: aj.Runtime) -> int:
    database: Any = runtime.store._database
    return int(database._open)


async def test_an_idle_worker_has_one_connection(any_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "HEARTBEAT_INTERVAL", 0.2)
    monkeypatch.setattr(pooled, "SPARE_SECONDS", 0.1)
    async with one(any_url) as runtime, one(any_url).client() as office:
        await asyncio.gather(*(runtime.store.now() for _ in range(200)))

        async def has_one() -> bool:
            is_postgres = any_url.startswith("postgres")
            sessions = "pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'"
            sessions = sessions if is_postgres else "information_schema.processlist WHERE db = DATABASE()"
            async with office.store.engine.connect() as connection:
                count = await connection.scalar(text(f"SELECT count(*) FROM {sessions}"))
            return bool(count == 1 + connections_of(office) + 1)

        await becomes(has_one)
        [alive] = await office.store.workers.list()

        async def shows_that_it_lives() -> bool:
            return not await office.store.workers.without_connection([alive])

        await becomes(shows_that_it_lives)
        assert await (await office.dispatch(echo.envelope(1))).result(timeout=TIMEOUT_SECONDS) == 1


async def test_a_blocked_loop_keeps_its_lease_by_another_connection(
    any_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeat, "HEARTBEAT_INTERVAL", 0.1)
    monkeypatch.setattr(heartbeat, "MAIN_LOOP_SECONDS", 0.1)
    async with one(any_url) as runtime:
        lease, renewed = worker_of(runtime).lease, threading.Semaphore(0)
        monkeypatch.setattr(lease, "renewed", lambda _sent_at: renewed.release())
        deadline = time.monotonic() + TIMEOUT_SECONDS
        assert all(renewed.acquire(timeout=deadline - time.monotonic()) for _ in range(3))


async def test_transactions_take_turns_on_three_connections(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that wait for a lock do not keep their turns."""
    monkeypatch.setattr(pooled, "SLOW_SECONDS", TIMEOUT_SECONDS)
    async with one(postgres_url).client() as office:
        await asyncio.gather(*(office.store.now() for _ in range(200)))
        assert connections_of(office) == 3
        monkeypatch.setattr(pooled, "SLOW_SECONDS", 0.05)
        async with office.store.engine.begin() as holder:
            await holder.execute(text("LOCK actorjobs_workers"))
            stuck = asyncio.gather(*(office.store.workers.list() for _ in range(3)))
            await until(lambda: office.store._database.in_flight == 3)
            await office.store.now()
        await stuck


async def test_the_server_ends_our_abandoned_transactions_but_not_those_of_the_application(any_url: str) -> None:
    shown = "SHOW idle_in_transaction_session_timeout" if "postgres" in any_url else "SELECT @@idle_transaction_timeout"
    async with one(any_url).client() as office, office.store.engine.connect() as application:
        if application.dialect.name == "mysql" and not getattr(application.dialect, "is_mariadb", False):
            shown = "SELECT if(@@wait_timeout = @@global.wait_timeout, 0, @@wait_timeout)"
        assert await office.store._database.read(lambda ours: ours.scalar(text(shown))) in (60, "1min")
        assert await application.scalar(text(shown)) in (0, "0")


async def test_a_claim_in_a_crowded_queue_is_repeated_later(postgres_url: str) -> None:
    request = ClaimRequest(queue="far", jobs={"fleet:echo": 1}, limit=5)
    crowd = "SELECT pg_advisory_xact_lock(hashtext('actorjobs default/far'), n) FROM generate_series(1, :turns) n"
    async with one(postgres_url).client() as office:
        run = await echo.dispatch(1)
        async with office.store.engine.begin() as others:
            await others.execute(text(crowd), {"turns": postgres_dialect.MAX_CONCURRENT_CLAIMS})
            refused = [(await office.store.attempts.claim_due([request], "me"))[0] for _ in range(8)]
        assert all(not one.claims and 0 < (one.next_due or 0) <= postgres_dialect.MAX_BACKOFF for one in refused)
        assert (refused[-1].next_due or 0) > (refused[0].next_due or 0)
        [batch] = await office.store.attempts.claim_due([request], "me")
        assert [claim.run_id for claim in batch.claims] == [run.id]
