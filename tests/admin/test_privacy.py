"""`runtime.privacy`: the data of one person is found wherever it is, and erased without harm to others."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import subprocess
import sys
import threading
from collections.abc import AsyncGenerator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select

import actorjobs as aj
from actorjobs._admin.privacy import PersonalData
from actorjobs._jobs import limit_key
from actorjobs._model.run import Envelope, new_id
from actorjobs._store.admin import privacy
from actorjobs._store.admin.audit import new_audit_entry
from actorjobs._store.admin.data_subject import DataSubject
from actorjobs._store.backends.sqlite import database as sqlite
from actorjobs._store.schema.columns import LongText, ShortText
from actorjobs._store.schema.tables import metadata
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

ADA, BOB = "ada@example.com", "bob@example.com"
WHERE = f"payload.email={ADA}"
RARELY = "0 0 29 2 *"
called: list[str] = []
here: list[aj.Runtime] = []
may_end = threading.Event()


@aj.job("privacy:mail", limits=[aj.Rate(1000, per=60, by="email")])
async def mail(email: str) -> str:
    return "Lovelace Street 1"


@aj.job("privacy:note")
async def note(text: str = "") -> None:
    called.append(text)


@aj.job("privacy:leak", retry=aj.Retry(attempts=1))
async def leak(ctx: aj.JobContext, into: str) -> str | None:
    """Its payload does not name Ada."""

    async def look_up() -> str:
        return ADA

    match into:
        case "attempts.error":
            raise ValueError(f"no mailbox:\n{ADA.upper()}.")
        case "checkpoint":
            await ctx.checkpoint(last=ADA)
            raise ValueError
        case "progress":
            await ctx.progress(0.5, f"at {ADA}")
            await ctx.checkpoint(done=1)
            raise ValueError
        case "steps.result":
            await ctx.step("look up", look_up)
            raise ValueError
        case _:
            return ADA


@aj.job("privacy:invite")
async def invite(email: str | list[str]) -> None:
    await note.dispatch(text="her street")
    await mail.dispatch(email=BOB)


@aj.job("privacy:gather")
async def gather(email: str) -> None:
    async with here[0].batch("gather", finally_=note.envelope(text="her street")) as batch:
        await batch.dispatch(note.options(delay=3600).envelope())


@aj.job("privacy:hang")
async def hang(email: str) -> None:
    called.append("hangs")
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.shield(note.options(delay=3600).dispatch(text="last words"))


@aj.job("privacy:deaf")
def deaf() -> None:
    called.append("deaf")
    may_end.wait(TIMEOUT_SECONDS)


@aj.job("privacy:start")
async def start(email: str) -> None:
    await deaf.dispatch()


@aj.job("privacy:forget")
async def forget(email: str) -> bool:
    return (await here[0].privacy.erase(f"payload.email={email}", confirm=True)).is_erased


@aj.job("privacy:await")
async def await_other(ctx: aj.JobContext, run_id: str) -> str:
    await ctx.step("begin", lambda: None)
    try:
        await here[0].runs.handle(run_id, "privacy:mail").result()
    except aj.ActorJobsError as error:
        return type(error).__name__
    return "no error"


JOBS = (mail, note, leak, invite, gather, hang, deaf, start, forget, await_other)


@pytest.fixture
async def runtime(runs_url: str, monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[aj.Runtime]:
    monkeypatch.setattr(privacy, "PAGE", 3)
    called.clear()
    may_end.clear()
    async with aj.Runtime(store=runs_url, jobs=JOBS, grace=1) as runtime:
        here[:] = [runtime]
        yield runtime
        may_end.set()


async def everything(runtime: aj.Runtime) -> str:
    """All rows of all tables."""
    async with runtime.store.engine.connect() as connection:
        return str([(await connection.execute(select(table))).all() for table in metadata.sorted_tables]).lower()


async def over(runtime: aj.Runtime) -> None:
    async def is_idle() -> bool:
        return not any((await runtime.runs.count_by_state(state=["queued", "running"])).values())

    await becomes(is_idle)


def runs_in(found: PersonalData) -> dict[str, tuple[str, ...]]:
    return {place.id: place.found_in for place in found.locations if place.kind == "run"}


async def spread(runtime: aj.Runtime) -> dict[str, str]:
    """Put Ada everywhere. Returns her runs, each with the column that names her."""
    later = note.options(delay=3600)
    runs = {name: await leak.dispatch(into=name) for name in ("result", "checkpoint", "progress", "steps.result")}
    runs["attempts.error"] = await leak.dispatch(into="attempts.error")
    runs["payload"] = await mail.dispatch(email=ADA)
    runs["idempotency_key"] = await later.options(idempotency_key=f"welcome-{ADA}").dispatch()
    runs["tags"] = await later.options(tags=[f"to:{ADA}"]).dispatch()
    runs["meta"] = await later.options(meta={"link": "https://shop.test/?to=ada%40example.com"}).dispatch()
    runs["steps.key"], runs["events.detail"] = await later.dispatch(), await later.dispatch()
    await runtime.runs.send(runs["steps.key"].id, "approval", key=ADA)
    await runtime.runs.cancel(runs["events.detail"].id, reason=f"{ADA} has called")
    then = [note.envelope(text=ADA), note.envelope(text="done")]
    async with runtime.batch("export", key=f"export-{ADA}", then=then) as batch:
        await batch.dispatch(later.envelope(text="member"))
    await runtime.schedules.put(aj.Schedule("digest", job=mail, payload={"email": ADA}, cron=RARELY))
    await runtime.limits.set(f"email={ADA}", concurrency=1)
    await over(runtime)
    await runtime.queues.pause("default", reason=f"for {ADA}")
    await runtime.store.audit.add([new_audit_entry("grace", "cancel", f"runs with {ADA}", reason=f"{ADA} has asked")])
    await runtime.store.operations.begin("cancel", f"runs with {ADA}")
    return {run.id: name for name, run in runs.items()}


async def erases_everywhere(url: str, caplog: pytest.LogCaptureFixture) -> None:
    async with aj.Runtime(store=url, jobs=JOBS, grace=1) as runtime:
        others = [await mail.options(idempotency_key=f"hi-{one}").dispatch(email=one) for one in (BOB, f"mary-{ADA}")]
        others.append(await note.options(delay=3600).dispatch())
        await runtime.runs.cancel(others[-1].id, by=ADA)
        hers = await spread(runtime)
        dry = await runtime.privacy.erase(WHERE)
        assert runs_in(dry).keys() == hers.keys()
        assert all(hers[run_id] in columns for run_id, columns in runs_in(dry).items())
        assert dry.counts.keys() == privacy.SEARCHED.keys()
        assert others[1].id in [place.id for place in dry.similar]
        assert (dry.is_erased, (await runtime.privacy.find(WHERE)).locations) == (False, dry.locations)

        exported = [one async for one in runtime.privacy.export(WHERE)]
        assert [one["id"] for one in exported] == [place.id for place in dry.locations]
        assert all("ada" in str(one["texts"]).lower() for one in exported)
        assert {one["run"].id for one in exported if "run" in one} == hers.keys()

        caplog.clear()
        with caplog.at_level(logging.DEBUG, "actorjobs"):
            done = await runtime.privacy.erase(WHERE, confirm=True, by="grace", reason="ticket 7")
        assert (done.is_erased, done.errors, done.counts) == (True, [], dry.counts)
        assert ADA not in caplog.text
        left = (await everything(runtime)).replace(f"mary-{ADA}", "").replace(f'"principal":"{ADA}"', "")
        assert ADA not in left.replace(f"'{ADA}', 'code', 'cancel'", "")  # where she is the operator
        assert "ada%40" not in left
        for run in others:
            await runtime.runs.get(run.id)
        [act] = [one for one in await runtime.store.audit.list(100) if one.action == "privacy erase"]
        assert (act.principal, act.reason, act.runs) == ("grace", "ticket 7", len(hers))
        assert act.target == "one person, by payload.email"
        again = await runtime.privacy.erase(WHERE, confirm=True)
        assert (again.is_erased, again.locations) == (True, [])

        called.clear()
        await runtime.queues.resume("default")
        await runtime.runs.reschedule_many(state="scheduled")
        await until(lambda: called == ["member", "done"])  # the batch goes on, with the callback that is left
        chain = await aj.chain(mail.step(email=ADA), note.step()).dispatch()
        await chain.result()
        assert runs_in(await runtime.privacy.find(WHERE))[chain.id] == ("input_from",)


async def test_a_person_is_found_exported_and_erased_everywhere_on_sqlite(
    runs_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(privacy, "PAGE", 3)
    await erases_everywhere(runs_url, caplog)


async def test_the_same_on_postgres(postgres_url: str, caplog: pytest.LogCaptureFixture) -> None:
    await erases_everywhere(postgres_url, caplog)


async def test_the_same_on_mariadb_and_mysql(mariadb_url: str, caplog: pytest.LogCaptureFixture) -> None:
    await erases_everywhere(mariadb_url, caplog)


@pytest.mark.parametrize("is_key", [False, True])
def test_an_apostrophe_is_a_part_of_an_address(is_key: bool) -> None:
    person = DataSubject(["payload.email=brien@example.com"])
    assert not person.is_in("""{"email":"o'brien@example.com"}""", is_key=is_key)
    assert person.is_in("no mailbox 'brien@example.com'", is_key=is_key)


def test_the_arguments_of_a_task_are_fields() -> None:
    by_name, by_position = '{"args":[],"kwargs":{"n":42}}', '{"args":[7,42],"kwargs":{}}'
    assert [DataSubject(["payload.n=42"]).is_in(one) for one in (by_name, by_position)] == [True, False]
    assert [DataSubject(["payload.args=42"]).is_in(one) for one in (by_name, by_position)] == [False, True]


def test_each_column_with_text_is_searched_or_known_to_be_about_nobody() -> None:
    searched = {(key.table, name) for key, names in privacy.SEARCHED.values() for name in names}
    searched |= {(table, name) for table, names in privacy.WITH_RUNS.items() for name in names}
    others: dict[str, set[str]] = {}
    for table in metadata.sorted_tables:
        texts = {
            one.name
            for one in table.c
            if isinstance(one.type, ShortText | LongText) and (table, one.name) not in searched
        }
        others[table.name.removeprefix("actorjobs_")] = texts - {"id", "run_id", "namespace", "job", "queue", "state"}
    ids = {"parent", "batch", "replay_of", "replayed_as", "input_from", "claimed_by", "traceparent"}
    assert {name: columns for name, columns in others.items() if columns} == {
        "runs": {*ids, "retry", "fingerprint", "unique_digest", "error_group"},  # digests go with their run
        "attempts": {"outcome", "next_state", "worker", "actor", "span_id", "trace_id"},
        "events": {"event"},
        "dependencies": {"depends_on_id", "dependent_id", "input_fields"},
        "batches": {"parent"},
        "workers": {"host", "boot_id", "lock_path", "blocking_run_id", "schedules", "queues", "metadata"},
        "queues": {"name"},
        "schedules": {"timing", "schedules_digest", "previous_digests", "last_run"},
        "limit_settings": {"rule"},
        "audit_log": {"action", "principal", "via"},  # no operator can erase their own trail
        "operations": {"action", "stopped_by"},
        "sessions": {"digest", "name", "token_mac"},
        "identity": {"oldest_compatible"},
    }


async def test_replays_next_steps_and_children_go_with_their_run(runtime: aj.Runtime) -> None:
    first = await mail.dispatch(email=ADA)
    await first.result()
    corrected = await runtime.runs.replay(first.id, payload={"email": "ada@example.org"})
    parent = await invite.dispatch(email=ADA)
    shared = await invite.dispatch(email=[ADA, BOB])
    await over(runtime)
    [child] = await runtime.runs.list(parent=parent.id, job="privacy:note")
    # As from a host whose clock is behind.
    ids = [f"00000000{new_id()[8:-1]}{number}" for number in range(3)]
    for run_id, source in zip(ids, [*ids[1:], child.id], strict=True):
        await runtime.accept(Envelope(id=run_id, job="privacy:note", queue="default", parent=source, delay=3600))
    found = runs_in(await runtime.privacy.erase(WHERE, confirm=True))
    assert found.keys() == {first.id, corrected.id, parent.id, shared.id, child.id, *ids}
    assert (found[corrected.id], found[child.id]) == (("replay_of",), ("parent",))
    left = sorted(str(run.payload) for run in await runtime.runs.list())
    assert left == [str({"email": BOB})] * 2 + [str({"text": "her street"})]  # the last is of a run for several people


async def test_a_batch_does_not_call_what_an_erased_run_has_left_with_it(runtime: aj.Runtime) -> None:
    await (await gather.dispatch(email=ADA)).result()
    done = await runtime.privacy.erase(WHERE, confirm=True)
    assert done.counts == {"run": 2, "batch": 1}

    async def has_ended() -> bool:
        return (await runtime.batches.get(done.locations[-1].id)).ended_at is not None

    await becomes(has_ended)
    assert "her street" not in await everything(runtime)


async def test_a_running_run_is_canceled_and_erased_with_what_it_dispatches_meanwhile(runtime: aj.Runtime) -> None:
    await hang.dispatch(email=ADA)
    await until(lambda: called)
    done = await runtime.privacy.erase(WHERE, confirm=True, wait=TIMEOUT_SECONDS)
    assert (done.is_erased, done.counts) == (True, {"run": 2})
    assert not await runtime.runs.list()


async def test_a_run_that_does_not_end_is_reported_and_found_again(runtime: aj.Runtime) -> None:
    await (await start.dispatch(email=ADA)).result()
    await until(lambda: called)
    first = await runtime.privacy.erase(WHERE, confirm=True, wait=0)
    assert not first.is_erased
    assert "still at work" in first.errors[0]
    may_end.set()
    second = await runtime.privacy.erase(WHERE, confirm=True, wait=TIMEOUT_SECONDS)
    assert (second.is_erased, second.counts) == (True, {"run": 2})
    assert not await runtime.runs.list()


async def test_nothing_waits_for_ever_for_an_erased_run(runtime: aj.Runtime) -> None:
    async with runtime.batch("mails", then=note.envelope(text="then")) as batch:
        hers = await batch.dispatch(mail.options(delay=3600).envelope(email=ADA))
        await batch.dispatch(mail.envelope(email=BOB))
    follower = await note.options(after=hers).dispatch(text="never")
    handler = await await_other.dispatch(run_id=hers.id)
    await becomes(lambda: runtime.runs.steps(handler.id))
    assert not called
    assert runs_in(await runtime.privacy.erase(WHERE, confirm=True)).keys() == {hers.id}
    assert (await runtime.runs.wait(follower.id, TIMEOUT_SECONDS)).state is aj.RunState.CANCELED
    assert await handler.result(timeout=TIMEOUT_SECONDS) == "RunNotFound"
    await until(lambda: called == ["then"])


async def test_a_job_that_erases_does_not_cancel_itself(runtime: aj.Runtime) -> None:
    await mail.options(delay=3600).dispatch(email=ADA)
    run = await forget.dispatch(email=ADA)
    assert await run.result()
    assert not await runtime.runs.list(job="privacy:mail")


async def test_erased_text_is_not_in_the_files_of_sqlite(runtime: aj.Runtime, tmp_path: Path) -> None:
    def is_in_files() -> bool:
        # In a process of its own: who closes one of these files loses SQLite's locks.
        script = "import pathlib, sys; sys.stdout.buffer.writelines(pathlib.Path(p).read_bytes() for p in sys.argv[1:])"
        files = [path for path in tmp_path.rglob("*") if path.is_file()]
        return ADA.lower().encode() in subprocess.check_output([sys.executable, "-c", script, *files]).lower()

    await runtime.accept_many([note.envelope(text=f"{one} {'x' * 90 * n}") for n in range(50) for one in (ADA, BOB)])
    await spread(runtime)
    assert is_in_files()
    assert (await runtime.privacy.erase(WHERE, confirm=True)).is_erased
    assert not is_in_files()


async def test_what_may_stay_in_a_large_file_is_reported(runtime: aj.Runtime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite, "MOST_REBUILT_BYTES", 0)
    await mail.options(delay=3600).dispatch(email=ADA)
    [problem] = (await runtime.privacy.erase(WHERE, confirm=True)).errors
    assert "VACUUM" in problem
    assert (await runtime.privacy.erase(WHERE, confirm=True)).is_erased


async def test_an_audit_trail_that_cannot_be_changed_is_reported(runtime: aj.Runtime, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "runs.db", timeout=TIMEOUT_SECONDS)) as connection:
        connection.execute(
            "CREATE TRIGGER kept BEFORE UPDATE ON actorjobs_audit_log BEGIN SELECT RAISE(ABORT, 'no'); END"
        )
    await runtime.store.audit.add([new_audit_entry("grace", "cancel", f"runs with {ADA}")])
    await mail.options(delay=3600).dispatch(email=ADA)
    done = await runtime.privacy.erase(WHERE, confirm=True)
    assert not done.is_erased
    assert "audit trail" in done.errors[0]
    assert (await runtime.privacy.find(WHERE)).counts == {"audit entry": 1}


async def test_a_tenant_and_the_policy_limit_what_is_erased(make_runtime: MakeRuntime) -> None:
    class OnlyAcme:
        def allows(self, access: aj.Access) -> bool:
            is_kept = access.run is not None and "kept" in access.run.tags
            return access.action != "delete" or (access.tenant == "acme" and not is_kept)

    async with make_runtime(*JOBS, policy=OnlyAcme()).client() as runtime:
        for tenant in ("acme", "globex"):
            await mail.options(tenant=tenant).dispatch(email=ADA)
            await mail.options(tenant=tenant, tags=["kept"]).dispatch(email=BOB)
            schedule = aj.Schedule(tenant, job=mail.options(tenant=tenant), payload={"email": ADA}, cron=RARELY)
            await runtime.schedules.put(schedule)
        for where, whose in ((WHERE, None), (f"payload.email={BOB}", "acme")):
            with pytest.raises(aj.PolicyDenied):
                await runtime.privacy.erase(where, confirm=True, tenant=whose)
        await runtime.privacy.erase(WHERE, confirm=True, tenant="acme")
        assert not (await runtime.privacy.find(WHERE, tenant="acme")).locations
        assert (await runtime.privacy.find(WHERE)).counts == {"run": 1, "schedule": 1}
        assert len(await runtime.runs.list()) == 3


@pytest.mark.parametrize(
    ("where", "options"),
    [((), {}), ((ADA,), {}), (("payload.email= ",), {}), ((f"email={ADA}",), {}), (("text=a",), {})]
    + [((WHERE,), {name: f"for {ADA}"}) for name in ("reason", "by")],
)
async def test_wrong_input_is_refused_without_the_value(
    make_runtime: MakeRuntime, where: tuple[str, ...], options: dict[str, Any]
) -> None:
    async with make_runtime(*JOBS).client() as runtime:
        with pytest.raises(aj.InvalidOption) as raised:
            await runtime.privacy.erase(*where, confirm=True, **options)
        assert ADA not in str(raised.value)
        assert not await runtime.store.audit.list(1)


@pytest.mark.parametrize(
    ("where", "hers", "others"),
    [
        (WHERE, [f'"to <{ADA}>"', rf'"a\n{ADA}"', "q%3Dada%40example.com"], [f"n{ADA}", f"x.{ADA}", f"{ADA}.au"]),
        ("payload.name=Jürgen Groß", ["JÜRGEN GROß", r'"{\"n\": \"J\\u00fcrgen Gro\\u00df\"}"'], ["Jürgen Große"]),
        (
            "payload.user.id=42",
            ['{"user":{"id":42}}', '[{"payload":{"user":[{"id":"42"}]}}]', "user_id=42"],
            ['{"order":{"id":42}}', '{"user":{"id":420}}', "line 42", "user_id=42.5", "superuser_id=42"],
        ),
        ("text=0301234567", ["call 0301234567."], ["03012345678"]),
        (f"payload.email={'a' * 40}@example.com", [limit_key("email", f"{'a' * 40}@example.com")], ["email=#0"]),
    ],
)
def test_which_texts_name_a_person(where: str, hers: list[str], others: list[str]) -> None:
    assert [text for text in hers + others if DataSubject([where]).is_in(text)] == hers
