"""Encryption at rest with every other feature, rotated keys and missing keys."""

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

OLD = aj.Keys.generate()
NEW = aj.Keys.generate()
EMAIL = "ada@example.com"

seen: list[object] = []
OpenRuntime = Callable[..., aj.Runtime]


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
async def mail(email: str, body: str = "") -> str:
    if body == "fail":
        raise ValueError(email)
    seen.append(f"{email} {body}".strip())
    return email


async def fetch_email(email: str) -> str:
    seen.append("fetched")
    return email


@aj.job("secret:approve")
async def approve(ctx: aj.DurableContext, email: str) -> str:
    try:
        fetched = await ctx.step("fetch", fetch_email, email)
    except Exception:
        seen.append("compensated")
        raise
    mailed = await ctx.wait_for(await ctx.dispatch("mail", mail, fetched, "child"))
    return f"{mailed} {await ctx.wait_for('approval', str)}"


@aj.job("secret:public", encrypt=False)
async def public(ctx: aj.DurableContext, word: str) -> str:
    await ctx.step("save", ctx.checkpoint, word=word)
    await ctx.wait_for("forecast", timeout=0)
    return await ctx.step("again", fetch_email, word)


@aj.job("secret:import", retry=aj.Retry(2, aj.Fixed(86400)))
async def import_contacts(ctx: aj.DurableContext, email: str) -> list[str]:
    async def load() -> str:
        if not ctx.state:
            await ctx.checkpoint(after=email)
            raise ConnectionError(f"stopped at {email}")
        return str(ctx.state["after"])

    return [await ctx.step("load", load), await ctx.wait_for("contact", str)]


JOBS = [order, mail, approve, public, import_contacts]


@pytest.fixture
def clock() -> aj.VirtualClock:
    seen.clear()
    return aj.VirtualClock()


@pytest.fixture
def with_keys(every_url: str, clock: aj.VirtualClock) -> OpenRuntime:
    def make(*keys: str, **options: Any) -> aj.Runtime:
        encryption = aj.Keys(*keys) if keys else None
        return aj.Runtime(**{"store": every_url, "jobs": JOBS, "clock": clock, "encryption": encryption, **options})

    return make


@pytest.fixture
async def runtime(with_keys: OpenRuntime) -> AsyncGenerator[aj.Runtime]:
    async with with_keys(OLD) as runtime:
        yield runtime


async def stored_strings(runtime: aj.Runtime) -> list[str]:
    """Return every string in every table."""
    async with runtime.store.engine.connect() as connection:
        rows = [row for table in metadata.sorted_tables for row in await connection.execute(select(table))]
    return [value for row in rows for value in row if isinstance(value, str)]


async def keys_used(runtime: aj.Runtime) -> set[str]:
    return {parse_key_id(text) for text in await stored_strings(runtime) if text.startswith(ENCRYPTED)}


async def is_stored(runtime: aj.Runtime, word: str) -> bool:
    return any(word in text for text in await stored_strings(runtime))


async def finding_levels(runtime: aj.Runtime) -> list[str]:
    return [finding.level for finding in await runtime.diagnose() if finding.check == "encryption"]


async def use_all_features(runtime: aj.Runtime, clock: aj.VirtualClock) -> aj.RunHandle[str]:
    """Store the email address in every possible location. Return a run awaiting a message."""
    await order.options(meta={"of": EMAIL}, idempotency_key="k").dispatch(1, EMAIL)
    await runtime.dispatch_many([order.envelope(number, EMAIL) for number in (2, 3)])
    await aj.chain(order.step(4, f"chain {EMAIL}"), mail.step()).dispatch()
    for body in ("first", "second"):
        await mail.options(delay=5).dispatch(f"replaced {EMAIL}", body)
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


async def test_all_features_work_without_storing_plaintext(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    waiting = await use_all_features(runtime, clock)
    await runtime.runs.send(waiting.id, "approval", f"by {EMAIL}")
    await clock.advance(seconds=1)
    assert await waiting.result() == f"{EMAIL} by {EMAIL}"
    emails = [f"chain {EMAIL}", f"replaced {EMAIL} second", f"then {EMAIL}", f"tick {EMAIL}", f"{EMAIL} child"]
    orders = [(EMAIL, EMAIL), (EMAIL, None), (EMAIL, None), (f"chain {EMAIL}", None)]
    assert sorted(seen, key=str) == sorted([*emails, *orders, "fetched"], key=str)
    [dead] = await runtime.runs.list(state="dead_lettered")
    assert (dead.payload["email"], dead.errors[0].message) == (f"dead {EMAIL}",) * 2
    assert (await runtime.runs.retry_many(everything=True)).done == 1
    assert (await order.options(idempotency_key="k").dispatch(1, EMAIL)).existing
    with pytest.raises(aj.IdempotencyConflict):
        await order.options(idempotency_key="k").dispatch(1, "other")
    assert not await is_stored(runtime, EMAIL)


async def test_job_can_opt_out_of_encryption(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await runtime.runs.send(public.key("today"), "forecast", "rain")
    run = await public.options(idempotency_key="today", delay=0.5).dispatch("weather")
    await runtime.runs.send(run.id, "forecast", "sun")
    await clock.advance(seconds=1)
    assert (await run.result(), await keys_used(runtime)) == ("weather", set())


async def test_search_matches_plaintext_fields_but_not_ciphertext(with_keys: OpenRuntime) -> None:
    async with with_keys(OLD).client() as runtime:
        run = await order.dispatch(1042, EMAIL * 500)  # Long enough for the ciphertext to contain every letter.
        for filters in ({"search": "1042"}, {"search": "order_id:1042"}, {"payload": {"order_id": "1042"}}):
            assert [match.id for match in await runtime.runs.list(**filters)] == [run.id]  # type: ignore[arg-type]
        for word in (EMAIL, "z", "encrypted"):
            assert not len(await runtime.runs.list(search=word))


async def test_keys_are_rotated(
    with_keys: OpenRuntime, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rotation, "ROTATION_BATCH_SIZE", 2)
    async with with_keys() as runtime:
        waiting = await use_all_features(runtime, clock)
    for keys in ([OLD], [NEW, OLD]):
        async with with_keys(*keys).client() as runtime:
            before = await stored_strings(runtime)
            planned = await runtime.rotate_keys(dry_run=True)
            assert await stored_strings(runtime) == before
            assert await runtime.rotate_keys() == planned == rotation.Rotation(changed=planned.changed)
            assert (await keys_used(runtime), await is_stored(runtime, EMAIL)) == ({aj.Keys(*keys).ids[0]}, False)
            assert await runtime.rotate_keys() == rotation.Rotation()
            assert (await runtime.audit.list())[0].action == "rotate keys"
    async with with_keys(NEW) as runtime:
        await runtime.runs.send(waiting.id, "approval", "yes")
        await clock.advance(seconds=1)
        assert (await runtime.runs.get(waiting.id)).result == f"{EMAIL} yes"
        await runtime.rotate_keys(decrypt=True)
        assert (await keys_used(runtime), (await runtime.runs.get(waiting.id)).payload) == (set(), {"email": EMAIL})


@pytest.mark.slow
async def test_step_checkpoints_and_messages_are_encrypted_and_rotated(
    with_keys: OpenRuntime, clock: aj.VirtualClock
) -> None:
    async with with_keys(OLD) as runtime:
        first = await import_contacts.dispatch(EMAIL)
        await runtime.runs.send(first.id, "contact", f"pending {EMAIL}")
        await runtime.runs.send(import_contacts.key("later"), "contact", f"early {EMAIL}")
        await clock.advance(seconds=1)
        [step] = await runtime.runs.steps(first.id)
        assert (step.checkpoint, step.error and step.error.message) == ({"after": EMAIL}, f"stopped at {EMAIL}")
        assert not await is_stored(runtime, EMAIL)
    async with with_keys(NEW).client() as runtime:
        [step], [message] = await runtime.runs.steps(first.id), await runtime.runs.messages(first.id)
        assert (step.checkpoint, message.value) == (None, None)
        assert step.missing_key == message.missing_key == aj.Keys(OLD).ids[0]
    async with with_keys(NEW, OLD).client() as runtime:
        await runtime.rotate_keys()
        assert await keys_used(runtime) == set(aj.Keys(NEW).ids)
    async with with_keys(NEW) as runtime:
        second = await import_contacts.options(idempotency_key="later").dispatch(EMAIL)
        await clock.advance(days=2)
        results = [(await runtime.runs.get(run.id)).result for run in (first, second)]
        assert results == [[EMAIL, f"pending {EMAIL}"], [EMAIL, f"early {EMAIL}"]]
        assert not await is_stored(runtime, EMAIL)


async def test_unencrypted_parent_stores_no_copy_of_child_result(
    with_keys: OpenRuntime, clock: aj.VirtualClock
) -> None:
    @aj.job("secret:parent", encrypt=False)
    async def parent(ctx: aj.DurableContext) -> bool:
        mailed = await ctx.wait_for(await ctx.dispatch("mail", mail, EMAIL))
        await ctx.sleep("pause", 60)
        return mailed == EMAIL

    async with with_keys(OLD, jobs=[parent, mail]) as runtime:
        run = await parent.dispatch()
        await clock.advance(minutes=2)
        assert ((await run.run()).result, await is_stored(runtime, EMAIL)) == (True, False)


async def test_rotation_reports_skipped_values(with_keys: OpenRuntime) -> None:
    for keys in ([], [OLD], [NEW]):
        async with with_keys(*keys).client():
            await order.dispatch(1042, EMAIL)
    async with with_keys(aj.Keys.generate(), NEW, jobs=[]).client() as runtime:
        result = await runtime.rotate_keys()
        assert (result.changed, result.missing_keys, result.unknown_jobs) == (
            1,
            {aj.Keys(OLD).ids[0]: 1},
            {"secret:order": 1},
        )
        assert len(await runtime.runs.list(search="1042")) == 3


@pytest.mark.slow
async def test_only_plaintext_fields_are_visible_without_key(with_keys: OpenRuntime, clock: aj.VirtualClock) -> None:
    async with with_keys(OLD):
        run_id = (await order.dispatch(1042, EMAIL)).id
        await clock.advance(minutes=1)
    async with with_keys().client() as runtime:
        run = await runtime.runs.get(run_id)
        placeholder = {"$encrypted": f"this process lacks the key {run.missing_key}"}
        assert (run.payload, run.result, run.missing_key) == (
            {**placeholder, "order_id": 1042},
            placeholder,
            aj.Keys(OLD).ids[0],
        )
        assert (run.errors[0].name, run.corruption) == ("ConnectionError", None)
        assert "ACTORJOBS_ENCRYPTION_KEYS" in (await runtime.runs.explain(run_id)).reasons[-1]
        for operation in (runtime.runs.handle(run_id, run.job).result, partial(runtime.runs.replay, run_id)):
            with pytest.raises(aj.errors.EncryptionKeyMissing, match=aj.Keys(OLD).ids[0]):
                await operation()


@pytest.mark.slow_variants
@pytest.mark.parametrize("other_keys", [[], [NEW]], ids=["no key", "another key"])
async def test_a_worker_without_the_key_loses_nothing(
    with_keys: OpenRuntime, clock: aj.VirtualClock, other_keys: list[str]
) -> None:
    async with with_keys():
        waiting = await approve.dispatch(EMAIL)
        await clock.advance(seconds=1)
    async with with_keys(OLD).client() as runtime:
        await runtime.runs.send(waiting.id, "approval", "yes")  # The rest of this run is plaintext.
        await mail.dispatch(EMAIL, "own")
        first = await public.dispatch("before")
        await mail.options(after=first).dispatch("after")
        async with runtime.batch("B", then=mail.envelope("then")) as batch:
            await batch.dispatch(public, "member")
        await runtime.schedules.put(aj.Schedule("often", job=mail.options(unique=False).envelope("tick"), every=60))
    seen.clear()
    async with with_keys(*other_keys) as runtime:
        await clock.advance(minutes=3)
        assert seen == ["fetched"] * 2
        assert not len(await runtime.runs.list(state=["dead_lettered", "canceled"]))
        assert (await runtime.runs.get(waiting.id)).failures == 0
        assert any(aj.Keys(OLD).ids[0] in runs.reason for runs in (await runtime.check_pending()).incompatible)
        assert "error" in await finding_levels(runtime)
    async with with_keys(OLD, NEW) as runtime:
        await clock.advance(minutes=2)
        assert await finding_levels(runtime) == ["warning"]  # The first run was dispatched without a key.
        await runtime.rotate_keys()
        assert await finding_levels(runtime) == []
        assert set(seen) == {"fetched", f"{EMAIL} own", "after", "then", "tick"}
        assert (await runtime.runs.get(waiting.id)).result == f"{EMAIL} yes"


@pytest.mark.slow
async def test_privacy_finds_and_erases_encrypted_data(with_keys: OpenRuntime, clock: aj.VirtualClock) -> None:
    where = f"payload.email={EMAIL}"
    async with with_keys(OLD) as runtime:
        await use_all_features(runtime, clock)
        async with runtime.batch("two", then=[mail.envelope(EMAIL), mail.envelope("grace@example.com")]) as batch:
            await batch.dispatch(public.options(delay=60), "later")
    async with with_keys(NEW).client() as runtime:
        with pytest.raises(aj.errors.EncryptionKeyMissing):
            await runtime.privacy.find(where)
    async with with_keys(OLD) as runtime:
        erased = await runtime.privacy.erase(where, confirm=True)
        assert (erased.is_erased, erased.counts.keys()) == (True, {"run", "batch", "schedule"})
        assert not await is_stored(runtime, "grace@")
        await clock.advance(minutes=2)
        await runtime.rotate_keys(decrypt=True)
        assert (seen[-1], await is_stored(runtime, EMAIL)) == ("grace@example.com", False)


async def test_many_runs_share_their_meta(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await runtime.dispatch_many(
        order.options(meta={"of": EMAIL}).envelopes([{"order_id": number, "email": "x"} for number in (1, 2)])
    )
    await clock.advance(minutes=1)
    assert seen == [("x", EMAIL)] * 2


async def test_payload_copied_from_another_run_is_dead_lettered(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await mail.options(delay=3600).dispatch(EMAIL)
    run = await mail.options(delay=5).dispatch("other")
    async with runtime.store.engine.begin() as connection:
        payload = await connection.scalar(select(runs.c.payload).where(runs.c.id != run.id))
        await connection.execute(update(runs).values(payload=payload))
    await clock.advance(minutes=1)
    finished = await runtime.runs.get(run.id)
    assert (finished.state, finished.corruption, seen) == ("dead_lettered", "payload is not JSON", [])
    assert (await runtime.rotate_keys()).corrupt == 1


async def test_keys_are_read_from_environment(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_ENCRYPTION_KEYS", f"{NEW}, {OLD}")
    async with aj.Runtime(store=sqlite_url, jobs=[mail]).client() as runtime:
        await mail.dispatch(EMAIL)
        assert await keys_used(runtime) == {aj.Keys(NEW).ids[0]}
        assert NEW not in repr(runtime.settings)


@pytest.mark.parametrize(
    ("options", "queue", "message"),
    [
        ({"limits": aj.Concurrency(1, by="email")}, aj.Queue(), r"Set plaintext_fields=\['email'\]"),
        ({}, aj.Queue(fair_by="email"), r"Set plaintext_fields=\['email'\]"),
        ({"plaintext_fields": ["password"]}, aj.Queue(), "'password' of job 'secret:limited' is secret"),
    ],
)
async def test_no_field_is_stored_as_plaintext_implicitly(
    sqlite_url: str, options: Any, queue: aj.Queue, message: str
) -> None:
    @aj.job("secret:limited", **options)
    async def limited(email: str, password: Annotated[str, Field(repr=False)]) -> None: ...

    with pytest.raises(aj.InvalidOption, match=message):
        await aj.Runtime(store=sqlite_url, jobs=[limited], queues={"default": queue}, encryption=aj.Keys(OLD)).open()
