"""Encryption at rest, together with each other feature, with keys that change, and with keys that are missing."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Annotated, Any

import pytest
from pydantic import Field
from sqlalchemy import select, update

import actorjobs as aj
from actorjobs._codec.encryption import ENCRYPTED, parse_key_id
from actorjobs._store.admin import key_rotation as rotation
from actorjobs._store.schema.tables import metadata, runs

OLD, NEW = aj.Keys.generate(), aj.Keys.generate()
EMAIL = "ada@example.com"

seen: list[object] = []
Open = Callable[..., aj.Runtime]


@aj.job(
    "secret:order",
    plaintext_fields=["order_id"],
    retry=aj.Retry(2, aj.Fixed(1)),
    limits=aj.Concurrency(1, by="order_id"),
)
async def order(ctx: aj.JobContext, order_id: int, email: str) -> dict[str, str]:
    if not ctx.state:
        await ctx.progress(0.5, f"writing to {email}")
        await ctx.checkpoint(to=email)
        raise ConnectionError(f"no mailbox {email}")
    seen.append((ctx.state["to"], ctx.meta.get("of")))
    return {"email": email}


@aj.job("secret:mail", unique=aj.Unique(["email"], on_conflict="replace"), retry=aj.Retry(1))
async def mail(email: str, words: str = "") -> str:
    if words == "fail":
        raise ValueError(email)
    seen.append(f"{email} {words}".strip())
    return email


async def look_up(email: str) -> str:
    seen.append("looked up")
    return email


@aj.job("secret:approve")
async def approve(ctx: aj.JobContext, email: str) -> str:
    try:
        found = await ctx.step("look up", look_up, email)
    except Exception:
        seen.append("compensated")
        raise
    mailed = await ctx.wait_for(await ctx.dispatch(mail, found, "child"))
    return f"{mailed} {await ctx.wait_for('approval', str)}"


@aj.job("secret:public", encrypt=False)
async def public(ctx: aj.JobContext, word: str) -> str:
    await ctx.checkpoint(word=word)
    return await ctx.step("again", look_up, word)


JOBS = [order, mail, approve, public]


@pytest.fixture
def clock() -> aj.VirtualClock:
    seen.clear()
    return aj.VirtualClock()


@pytest.fixture
def with_keys(every_url: str, clock: aj.VirtualClock) -> Open:
    def make(*keys: str, **options: Any) -> aj.Runtime:
        encryption = aj.Keys(*keys) if keys else None
        return aj.Runtime(**{"store": every_url, "jobs": JOBS, "clock": clock, "encryption": encryption, **options})

    return make


@pytest.fixture
async def runtime(with_keys: Open) -> AsyncGenerator[aj.Runtime]:
    async with with_keys(OLD) as runtime:
        yield runtime


async def stored(runtime: aj.Runtime) -> list[str]:
    """Each text in each table."""
    async with runtime.store.engine.connect() as connection:
        rows = [row for table in metadata.sorted_tables for row in await connection.execute(select(table))]
    return [value for row in rows for value in row if isinstance(value, str)]


async def keys_used(runtime: aj.Runtime) -> set[str]:
    return {parse_key_id(text) for text in await stored(runtime) if text.startswith(ENCRYPTED)}


async def shows(runtime: aj.Runtime, word: str) -> bool:
    return any(word in text for text in await stored(runtime))


async def findings(runtime: aj.Runtime) -> list[str]:
    return [one.level for one in await runtime.diagnose() if one.check == "encryption"]


async def do_everything(runtime: aj.Runtime, clock: aj.VirtualClock) -> aj.RunHandle[str]:
    """Leave the address in each place that can hold one. Returns a run that waits for a message."""
    await order.options(meta={"of": EMAIL}, idempotency_key="k").dispatch(1, EMAIL)
    await runtime.dispatch_many([order.envelope(number, EMAIL) for number in (2, 3)])
    await aj.chain(order.step(4, f"chain {EMAIL}"), mail.step()).dispatch()
    for words in ("first", "second"):
        await mail.options(delay=5).dispatch(f"replaced {EMAIL}", words)
    await mail.dispatch(f"dead {EMAIL}", "fail")
    async with runtime.batch("B", then=mail.envelope(f"then {EMAIL}"), catch=mail.envelope(EMAIL, "catch")):
        pass
    await runtime.schedules.put(
        aj.Schedule("hourly", job=mail.options(unique=False).envelope(f"tick {EMAIL}"), every=3600)
    )
    waiting = await approve.dispatch(EMAIL)
    await runtime.runs.send(waiting.id, "other", EMAIL)
    await clock.advance(minutes=61)
    return waiting


async def test_no_table_has_the_plain_text_and_all_features_work(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    waiting = await do_everything(runtime, clock)
    await runtime.runs.send(waiting.id, "approval", f"by {EMAIL}")
    await clock.advance(seconds=1)
    assert await waiting.result() == f"{EMAIL} by {EMAIL}"
    mails = [f"chain {EMAIL}", f"replaced {EMAIL} second", f"then {EMAIL}", f"tick {EMAIL}", f"{EMAIL} child"]
    orders = [(EMAIL, EMAIL), (EMAIL, None), (EMAIL, None), (f"chain {EMAIL}", None)]
    assert sorted(seen, key=str) == sorted([*mails, *orders, "looked up"], key=str)
    again = await runtime.runs.replay(waiting.id, from_step=(await runtime.runs.steps(waiting.id))[-1].name)
    await clock.advance(seconds=1)
    assert (await again.result(), seen.count("looked up")) == (f"{EMAIL} by {EMAIL}", 1)
    [dead] = await runtime.runs.list(state="dead_lettered")
    assert (dead.payload["email"], dead.errors[0].message) == (f"dead {EMAIL}",) * 2
    assert (await runtime.runs.retry_many(everything=True)).done == 1
    assert (await order.options(idempotency_key="k").dispatch(1, EMAIL)).existing
    with pytest.raises(aj.IdempotencyConflict):
        await order.options(idempotency_key="k").dispatch(1, "other")
    assert not await shows(runtime, EMAIL)


async def test_a_job_may_stay_plain(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    run = await public.dispatch("weather")
    await clock.advance(seconds=1)
    assert (await run.result(), await keys_used(runtime)) == ("weather", set())


async def test_a_search_finds_readable_fields_and_nothing_by_chance(with_keys: Open) -> None:
    async with with_keys(OLD).client() as runtime:
        run = await order.dispatch(1042, EMAIL * 500)  # so long that each letter is among the encrypted bytes
        for found in ({"search": "1042"}, {"search": "order_id:1042"}, {"payload": {"order_id": "1042"}}):
            assert [one.id for one in await runtime.runs.list(**found)] == [run.id]  # type: ignore[arg-type]
        for word in (EMAIL, "z", "encrypted"):
            assert not len(await runtime.runs.list(search=word))


async def test_keys_are_rotated(with_keys: Open, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rotation, "ROWS_AT_ONCE", 2)
    async with with_keys() as runtime:
        waiting = await do_everything(runtime, clock)
    for keys in ([OLD], [NEW, OLD]):
        async with with_keys(*keys).client() as runtime:
            before, planned = await stored(runtime), await runtime.rotate_keys(dry_run=True)
            assert await stored(runtime) == before
            assert await runtime.rotate_keys() == planned == rotation.Rotation(changed=planned.changed)
            assert (await keys_used(runtime), await shows(runtime, EMAIL)) == ({aj.Keys(*keys).ids[0]}, False)
            assert await runtime.rotate_keys() == rotation.Rotation()
            assert (await runtime.audit.list())[0].action == "rotate keys"
    async with with_keys(NEW) as runtime:
        await runtime.runs.send(waiting.id, "approval", "yes")
        await clock.advance(seconds=1)
        assert (await runtime.runs.get(waiting.id)).result == f"{EMAIL} yes"
        await runtime.rotate_keys(decrypt=True)
        assert (await keys_used(runtime), (await runtime.runs.get(waiting.id)).payload) == (set(), {"email": EMAIL})


async def test_a_rotation_says_what_it_has_left(with_keys: Open) -> None:
    for keys in ([], [OLD], [NEW]):
        async with with_keys(*keys).client():
            await order.dispatch(1042, EMAIL)
    async with with_keys(aj.Keys.generate(), NEW, jobs=[]).client() as runtime:
        found = await runtime.rotate_keys()
        assert (found.changed, found.missing_keys, found.unknown_jobs) == (
            1,
            {aj.Keys(OLD).ids[0]: 1},
            {"secret:order": 1},
        )
        assert len(await runtime.runs.list(search="1042")) == 3


async def test_without_the_key_people_see_what_is_readable(with_keys: Open, clock: aj.VirtualClock) -> None:
    async with with_keys(OLD):
        run_id = (await order.dispatch(1042, EMAIL)).id
        await clock.advance(minutes=1)
    async with with_keys().client() as runtime:
        run = await runtime.runs.get(run_id)
        note = {"$encrypted": f"this process lacks the key {run.missing_key}"}
        assert (run.payload, run.result, run.missing_key) == ({**note, "order_id": 1042}, note, aj.Keys(OLD).ids[0])
        assert (run.errors[0].name, run.corruption) == ("ConnectionError", None)
        assert "ACTORJOBS_ENCRYPTION_KEYS" in (await runtime.runs.explain(run_id)).reasons[-1]
        for needs_it in (runtime.runs.handle(run_id, run.job).result, partial(runtime.runs.replay, run_id)):
            with pytest.raises(aj.EncryptionKeyMissing, match=aj.Keys(OLD).ids[0]):
                await needs_it()


@pytest.mark.parametrize("lacking", [[], [NEW]], ids=["no key", "another key"])
async def test_a_worker_without_the_key_loses_nothing(
    with_keys: Open, clock: aj.VirtualClock, lacking: list[str]
) -> None:
    async with with_keys():
        waiting = await approve.dispatch(EMAIL)
        await clock.advance(seconds=1)
    async with with_keys(OLD).client() as runtime:
        await runtime.runs.send(waiting.id, "approval", "yes")  # all else of this run is plain
        await mail.dispatch(EMAIL, "own")
        first = await public.dispatch("before")
        await mail.options(after=first).dispatch("after")
        async with runtime.batch("B", then=mail.envelope("then")) as batch:
            await batch.dispatch(public, "member")
        await runtime.schedules.put(aj.Schedule("often", job=mail.options(unique=False).envelope("tick"), every=60))
    seen.clear()
    async with with_keys(*lacking) as runtime:
        await clock.advance(minutes=3)
        assert seen == ["looked up"] * 2
        assert not len(await runtime.runs.list(state=["dead_lettered", "canceled"]))
        assert any(aj.Keys(OLD).ids[0] in one.reason for one in (await runtime.check_pending()).incompatible)
        assert "error" in await findings(runtime)
    async with with_keys(OLD, NEW) as runtime:
        await clock.advance(minutes=2)
        assert await findings(runtime) == ["warning"]  # the first run was dispatched without a key
        await runtime.rotate_keys()
        assert await findings(runtime) == []
        assert {*seen} == {"looked up", f"{EMAIL} own", "after", "then", "tick"}
        assert (await runtime.runs.get(waiting.id)).result == f"{EMAIL} yes"


async def test_privacy_finds_and_erases_what_is_encrypted(with_keys: Open, clock: aj.VirtualClock) -> None:
    where = f"payload.email={EMAIL}"
    async with with_keys(OLD) as runtime:
        await do_everything(runtime, clock)
        async with runtime.batch("two", then=[mail.envelope(EMAIL), mail.envelope("grace@example.com")]) as batch:
            await batch.dispatch(public.options(delay=60), "later")
    async with with_keys(NEW).client() as runtime:
        with pytest.raises(aj.EncryptionKeyMissing):
            await runtime.privacy.find(where)
    async with with_keys(OLD) as runtime:
        erased = await runtime.privacy.erase(where, confirm=True)
        assert (erased.is_erased, erased.counts.keys()) == (True, {"run", "batch", "schedule"})
        assert not await shows(runtime, "grace@")
        await clock.advance(minutes=2)
        await runtime.rotate_keys(decrypt=True)
        assert (seen[-1], await shows(runtime, EMAIL)) == ("grace@example.com", False)


async def test_many_runs_share_their_meta(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await runtime.dispatch_many(
        order.options(meta={"of": EMAIL}).envelopes([{"order_id": number, "email": "x"} for number in (1, 2)])
    )
    await clock.advance(minutes=1)
    assert seen == [("x", EMAIL)] * 2


async def test_the_payload_of_another_run_makes_a_dead_letter(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await mail.options(delay=3600).dispatch(EMAIL)
    run = await mail.options(delay=5).dispatch("other")
    async with runtime.store.engine.begin() as connection:
        payload = await connection.scalar(select(runs.c.payload).where(runs.c.id != run.id))
        await connection.execute(update(runs).values(payload=payload))
    await clock.advance(minutes=1)
    ended = await runtime.runs.get(run.id)
    assert (ended.state, ended.corruption, seen) == ("dead_lettered", "payload is not JSON", [])
    assert (await runtime.rotate_keys()).corrupt == 1


async def test_keys_come_from_a_variable(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_ENCRYPTION_KEYS", f"{NEW}, {OLD}")
    async with aj.Runtime(store=sqlite_url, jobs=[mail]).client() as runtime:
        await mail.dispatch(EMAIL)
        assert await keys_used(runtime) == {aj.Keys(NEW).ids[0]}
        assert NEW not in repr(runtime.settings)


@pytest.mark.parametrize(
    ("options", "queue", "why"),
    [
        ({"limits": aj.Concurrency(1, by="email")}, aj.Queue(), r"say plaintext_fields=\['email'\]"),
        ({}, aj.Queue(fair_by="email"), r"say plaintext_fields=\['email'\]"),
        ({"plaintext_fields": ["password"]}, aj.Queue(), "'password' is secret"),
    ],
)
async def test_no_field_is_stored_plain_unawares(sqlite_url: str, options: Any, queue: aj.Queue, why: str) -> None:
    @aj.job("secret:limited", **options)
    async def limited(email: str, password: Annotated[str, Field(repr=False)]) -> None: ...

    with pytest.raises(aj.InvalidOption, match=why):
        await aj.Runtime(store=sqlite_url, jobs=[limited], queues={"default": queue}, encryption=aj.Keys(OLD)).open()
