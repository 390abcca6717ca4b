"""Processes without a key in an encrypted namespace, and how encryption starts and stops."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
from sqlalchemy import delete, select
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._store.schema.tables import encryption, metadata
from actorjobs._store.sql import encryption_guard
from actorjobs.errors import EncryptionKeyMissing

KEY = aj.Keys.generate()
SECRET = "ada@example.com"

OpenRuntime = Callable[..., aj.Runtime]


@aj.job("guarded:mail")
async def mail(to: str = "unset") -> str:
    return SECRET


@aj.job("guarded:listen")
async def listen(ctx: aj.DurableContext) -> None: ...


@aj.job("guarded:public", encrypt=False)
async def public() -> dict[str, str]:
    return {"to": "absent"}


@aj.job("guarded:parent", encrypt=False, retry=aj.Retry(2, aj.Fixed(1)))
async def parent() -> None:
    await mail.dispatch(SECRET)


@aj.job("guarded:durable-parent", encrypt=False, retry=aj.Retry(1))
async def durable_parent(ctx: aj.DurableContext) -> None:
    await ctx.dispatch("child", mail, SECRET)


@aj.job("guarded:sync-parent", encrypt=False, retry=aj.Retry(2, aj.Fixed(1)))
def sync_parent() -> None:
    mail.dispatch_sync(SECRET)


JOBS = [mail, listen, public, parent, durable_parent, sync_parent]


@pytest.fixture
def clock() -> aj.VirtualClock:
    return aj.VirtualClock()


@pytest.fixture
def with_keys(every_url: str, clock: aj.VirtualClock) -> OpenRuntime:
    def make(*keys: str, **options: Any) -> aj.Runtime:
        keyring = aj.Keys(*keys) if keys else None
        return aj.Runtime(**{"store": every_url, "jobs": JOBS, "clock": clock, "encryption": keyring, **options})

    return make


async def start_encrypting(with_keys: OpenRuntime) -> str:
    """Dispatch an encrypted run that stays scheduled, and return its ID."""
    async with with_keys(KEY).client() as runtime:
        [run] = await runtime.dispatch_many([mail.options(delay=86400).envelope(SECRET)])
    return run.id


async def is_refused(with_keys: OpenRuntime, **options: Any) -> bool:
    async with with_keys(**options).client() as runtime:
        try:
            await runtime.dispatch(mail.options(delay=86400).envelope())
        except EncryptionKeyMissing:
            return True
    return False


async def has_leaked(runtime: aj.Runtime) -> bool:
    async with runtime.store.engine.connect() as connection:
        rows = [tuple(row) for table in metadata.sorted_tables for row in await connection.execute(select(table))]
    return SECRET in str(rows)


async def dispatch_in_transaction(runtime: aj.Runtime, job: Any, *args: str) -> None:
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        await job.options(tx=session).dispatch(*args)


async def test_every_write_of_plaintext_is_refused(with_keys: OpenRuntime) -> None:
    async with with_keys().client() as runtime:
        old = await mail.dispatch()
        await runtime.runs.cancel(old.id)
        listener = await listen.dispatch()
    encrypted_id = await start_encrypting(with_keys)

    async with with_keys().client() as runtime:

        async def add_to_batch() -> None:
            async with runtime.batch("members") as batch:
                await batch.dispatch(mail, SECRET)

        async def set_callback() -> None:
            async with runtime.batch("callbacks", then=mail.envelope(SECRET)):
                pass

        await dispatch_in_transaction(runtime, public)  # The next transaction may take the fast path.
        writes: list[Callable[[], Awaitable[object]]] = [
            partial(mail.dispatch, SECRET),
            partial(mail.options(unique=aj.Unique(on_conflict="replace")).dispatch, SECRET),
            partial(runtime.dispatch_many, [public.envelope(), mail.envelope(SECRET)]),
            partial(runtime.dispatch_many, mail.envelopes([{"to": SECRET}] * 2)),
            aj.chain(mail.step(SECRET), mail.step(SECRET)).dispatch,
            partial(dispatch_in_transaction, runtime, mail, SECRET),
            add_to_batch,
            set_callback,
            partial(runtime.runs.send, listener.id, "note", SECRET),
            partial(runtime.runs.send, listen.key("later"), "note", SECRET),
            partial(runtime.schedules.put, aj.Schedule("hourly", job=mail.envelope(SECRET), every=3600)),
            partial(runtime.runs.replay, old.id, payload={"to": SECRET}),
        ]
        for write in writes:
            with pytest.raises(EncryptionKeyMissing, match=r"as plaintext.*keys rotate --decrypt"):
                await write()
        await runtime.runs.cancel(encrypted_id)
        with pytest.raises(EncryptionKeyMissing):
            await runtime.runs.replay(encrypted_id, payload={"to": SECRET})
        assert (len(await runtime.runs.list()), await has_leaked(runtime)) == (4, False)


async def test_operators_and_unencrypted_jobs_need_no_key(with_keys: OpenRuntime, clock: aj.VirtualClock) -> None:
    async with with_keys().client():
        old = await mail.dispatch()
    encrypted_id = await start_encrypting(with_keys)
    async with with_keys().client() as runtime:
        for run_id in (old.id, encrypted_id):
            await runtime.runs.cancel(run_id)
        await runtime.runs.retry(encrypted_id)
        await runtime.runs.replay(old.id)
        await runtime.runs.cancel(encrypted_id)
        await runtime.runs.delete(encrypted_id)
        await runtime.queues.pause("default")
        await runtime.queues.resume("default")
    async with with_keys(schedules=[aj.Schedule("often", job=public, every=60)]) as runtime:
        await public.dispatch()
        await clock.advance(seconds=60)
        assert [run.job for run in await runtime.runs.list(state="succeeded")] == [public.name] * 2


async def test_other_namespaces_are_unaffected(with_keys: OpenRuntime) -> None:
    await start_encrypting(with_keys)
    async with with_keys(KEY, namespace="other").client():
        pass
    assert (await is_refused(with_keys), await is_refused(with_keys, namespace="other")) == (True, False)


async def test_having_a_key_locks_no_process_out_until_it_is_used(with_keys: OpenRuntime) -> None:
    assert not await is_refused(with_keys)
    async with with_keys(KEY).client() as runtime:
        [run] = await runtime.runs.list()
        await runtime.runs.cancel(run.id)
        await runtime.rotate_keys(dry_run=True)
        await public.dispatch()
    assert not await is_refused(with_keys)
    async with with_keys(KEY):
        pass
    assert await is_refused(with_keys)


async def test_namespace_that_an_earlier_release_encrypted_is_recognized(with_keys: OpenRuntime) -> None:
    await start_encrypting(with_keys)
    async with with_keys().client() as runtime, runtime.store.engine.begin() as connection:
        await connection.execute(delete(encryption))
    async with with_keys(KEY).client():
        pass
    assert await is_refused(with_keys)


async def test_record_is_added_again_after_a_rollback(with_keys: OpenRuntime) -> None:
    async with with_keys(KEY).client() as runtime:
        async with AsyncSession(runtime.store.engine) as session:
            await mail.options(tx=session).dispatch(SECRET)
        await dispatch_in_transaction(runtime, mail, SECRET)
    assert await is_refused(with_keys)


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_running_process_notices_a_change(
    with_keys: OpenRuntime, clock: aj.VirtualClock, in_transaction: bool
) -> None:
    async with with_keys().client() as runtime:
        dispatch = partial(dispatch_in_transaction, runtime, mail) if in_transaction else mail.dispatch
        await dispatch()
        await start_encrypting(with_keys)
        await clock.advance(seconds=encryption_guard.CACHE_SECONDS)
        with pytest.raises(EncryptionKeyMissing):
            await dispatch()
        async with with_keys(KEY).client() as operator:
            await operator.rotate_keys(decrypt=True)
        await clock.advance(seconds=encryption_guard.CACHE_SECONDS)
        await dispatch()


async def test_worker_without_a_key_leaves_work_to_others(with_keys: OpenRuntime, clock: aj.VirtualClock) -> None:
    async with with_keys().client() as runtime:  # These are stored as plaintext.
        for job in (mail, parent, durable_parent, sync_parent):
            await job.dispatch()
        link = await aj.chain(public.step(), mail.step()).dispatch()
        async with runtime.batch("members", then=mail.envelope()) as batch:
            await batch.dispatch(public)
        await runtime.schedules.put(aj.Schedule("stored", job=mail, every=3600))
    declared = [aj.Schedule("declared", job=mail.envelope(SECRET), every=3600)]
    await start_encrypting(with_keys)

    async with with_keys(schedules=declared) as runtime:
        await clock.advance(minutes=3)
        assert [run.job for run in await runtime.runs.list(state="succeeded")] == [public.name] * 2
        runs = await runtime.runs.list()
        assert (len(runs), {run.failures for run in runs}, await has_leaked(runtime)) == (8, {0}, False)
        assert "absent" not in str((await runtime.runs.get(link.id)).payload)
    async with with_keys(KEY, schedules=declared) as runtime:
        await clock.advance(minutes=2)
        assert len(await runtime.runs.list(state="succeeded", job=mail.name)) == 6
        assert not await has_leaked(runtime)


async def test_worker_without_a_key_leaves_ticks_due(with_keys: OpenRuntime, clock: aj.VirtualClock) -> None:
    async with with_keys().client() as runtime:
        await runtime.schedules.put(aj.Schedule("plaintext", job=mail, every=60, misfire="skip"))
    declared = [aj.Schedule("encrypted", job=mail.envelope(SECRET), every=60, misfire="skip")]
    async with with_keys(KEY, schedules=declared):
        pass
    async with with_keys(schedules=declared) as runtime:
        await clock.advance(seconds=60)
        assert (len(await runtime.runs.list()), await has_leaked(runtime)) == (0, False)
    async with with_keys(KEY, schedules=declared) as runtime:
        await clock.advance(seconds=1)
        assert len(await runtime.runs.list(state="succeeded")) == 2


async def test_running_worker_notices_encryption(with_keys: OpenRuntime, clock: aj.VirtualClock) -> None:
    async with with_keys() as runtime:
        run = await mail.options(delay=encryption_guard.CACHE_SECONDS).dispatch()
        await start_encrypting(with_keys)
        await clock.advance(seconds=encryption_guard.CACHE_SECONDS + 1)
        assert [error.name for error in (await run.run()).errors] == ["EncryptionKeyMissing"]
        assert not await has_leaked(runtime)


async def test_encryption_starts_and_stops_in_rolling_deploys(with_keys: OpenRuntime, clock: aj.VirtualClock) -> None:
    async def check_together(client_keys: list[str], worker_keys: list[str]) -> None:
        async with with_keys(*worker_keys), with_keys(*client_keys).client() as client:
            with client.override():
                run = await mail.dispatch(SECRET)
            await clock.advance(minutes=1)
            assert await run.result(timeout=0) == SECRET

    async def deploy(old: list[str], new: list[str]) -> None:
        await check_together(old, new)
        await check_together(new, old)

    await deploy([], ["none", KEY])
    await deploy(["none", KEY], [KEY])
    async with with_keys(KEY).client() as runtime:
        await runtime.rotate_keys()
        assert not await has_leaked(runtime)

    await deploy([KEY], ["none", KEY])
    async with with_keys("none", KEY).client() as runtime:
        with pytest.raises(aj.InvalidOption, match="start with 'none'"):
            await runtime.rotate_keys()
        await runtime.rotate_keys(decrypt=True, dry_run=True)
        assert await is_refused(with_keys)
        await runtime.rotate_keys(decrypt=True)
    await deploy(["none", KEY], [])


@pytest.mark.parametrize("keys", [["none"], [KEY, "none"]], ids=["alone", "last"])
def test_none_must_precede_a_key(keys: list[str]) -> None:
    with pytest.raises(aj.InvalidOption, match="actorjobs keys new"):
        aj.Keys(*keys)
