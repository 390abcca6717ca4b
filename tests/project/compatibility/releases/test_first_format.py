"""The upgrade converts the values that only the first build of 0.2.0 stored.

That build had `key_expires_in`. Its store has these cases in the namespace `converted`, each
with a key that expired after five seconds, or with a cancellation that recorded no source.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from itertools import count
from pathlib import Path

import pytest
import sqlalchemy as sa

import actorjobs as aj
from actorjobs._store.backends.registry import upgrade_sql
from actorjobs._store.sql.migrate import upgrade
from tests.project.compatibility.releases import jobs
from tests.project.compatibility.releases.stores import FIRST_FORMAT, UPGRADED_AT, call, load_store, migrate, read_cases
from tests.store.support import write_row


@pytest.fixture
def clock() -> aj.VirtualClock:
    return aj.VirtualClock(UPGRADED_AT)


@pytest.fixture
async def old_url(every_server: str | None, tmp_path: Path) -> AsyncGenerator[str]:
    async with load_store(FIRST_FORMAT, every_server, tmp_path) as url:
        yield url


@pytest.fixture
async def upgraded(old_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    await migrate(old_url)
    jobs.calls.clear()
    async with jobs.make_runtime(old_url, clock, "converted") as runtime:
        yield runtime


async def test_run_whose_key_was_taken_stays_obsolete(upgraded: aj.Runtime, clock: aj.VirtualClock) -> None:
    cases = await read_cases(upgraded)
    for name in ("key taken", "taker deleted", "durable, key taken", "dependent, key taken"):
        for repeat in (upgraded.runs.retry, upgraded.runs.replay):
            with pytest.raises((aj.RunStateConflict, aj.DuplicateRun), match="obsolete"):
                await repeat(cases[name].id)
    await upgraded.runs.retry(cases["dependency"].id)
    assert (await upgraded.runs.get(cases["dependent, key taken"].id)).state == "canceled"

    await upgraded.runs.retry_many(job="flaky")
    await clock.settle()
    assert [name for name in jobs.calls if not name.endswith("van")] == ["key not taken"]
    await upgraded.runs.retry(cases["key taken"].id, force=True)
    await clock.settle()
    assert jobs.calls[-1] == "key taken"


@pytest.mark.parametrize("state", ["dead_lettered", "canceled", "expired"])
async def test_taken_key_is_the_reason_in_every_failed_state(upgraded: aj.Runtime, state: str) -> None:
    run_id = (await read_cases(upgraded))["key taken"].id
    await write_row(upgraded.store, run_id, state=state, order_key="account=7")
    reason = "a later run took its idempotency key"
    for repeat in (upgraded.runs.retry, upgraded.runs.replay):
        with pytest.raises(aj.RunStateConflict, match=reason):
            await repeat(run_id)
    result = await upgraded.runs.retry_many(job="flaky", state=state, force=True)
    assert reason in dict(result.failed)[run_id]

    replay = await upgraded.runs.replay(run_id, force=True, delay=60)
    await upgraded.runs.cancel(replay.id)
    with pytest.raises(aj.RunStateConflict, match=reason):
        await upgraded.runs.retry(replay.id)


async def test_steps_that_a_later_run_relies_on_are_not_undone(upgraded: aj.Runtime, clock: aj.VirtualClock) -> None:
    await clock.settle()
    await upgraded.runs.cancel((await read_cases(upgraded))["durable, key taken"].id)
    await clock.settle()
    assert jobs.calls == ["reserve van", "pay van"]


async def test_only_expired_keys_are_released(old_url: str, clock: aj.VirtualClock) -> None:
    postpone = """UPDATE actorjobs_runs SET key_expires_at = (SELECT at FROM
        (SELECT max(available_at) AS at FROM actorjobs_runs) blocked) WHERE idempotency_key = 'dependent'"""
    await call(old_url, lambda connection: connection.execute(sa.text(postpone)))
    await migrate(old_url)
    async with jobs.make_runtime(old_url, clock, "converted").client() as client:
        cases = await read_cases(client)
        assert (await jobs.echo.options(idempotency_key="expired").dispatch("key expired")).id != cases[
            "key expired"
        ].id
        unexpired = await jobs.echo.options(idempotency_key="dependent").dispatch("dependent")
        assert unexpired.id == cases["taker of the dependent"].id


async def test_retry_undoes_the_cancellation_of_a_batch(upgraded: aj.Runtime) -> None:
    [outer] = [batch for batch in await upgraded.batches.list() if batch.name == "outer"]
    await upgraded.batches.retry(outer.id)
    states = {name: run.state for name, run in (await read_cases(upgraded)).items() if "member" in name}
    assert states == {"member": "queued", "nested member": "queued", "member, canceled separately": "canceled"}


async def test_retried_parent_dispatches_its_canceled_child_again(upgraded: aj.Runtime, clock: aj.VirtualClock) -> None:
    await upgraded.runs.retry((await read_cases(upgraded))["parent"].id)
    await upgraded.queues.resume("paused")
    await clock.advance(jobs.DELAY_SECONDS)
    assert jobs.calls.count("invited") == 1


class Interrupted(Exception):
    """The end of a process that migrates."""


@pytest.mark.slow
async def test_interrupted_upgrade_is_completed_by_the_next(every_server: str | None, tmp_path: Path) -> None:
    """Each try ends after one more DDL statement, and commits it, as MySQL and MariaDB do."""
    executed: set[str] = set()

    def upgrade_one_step(connection: sa.Connection) -> bool:
        @sa.event.listens_for(connection, "after_cursor_execute", named=True)
        def interrupt(statement: str, **_: object) -> None:  # pyright: ignore[reportUnusedFunction]
            is_repeat = "IF NOT EXISTS" in statement and statement in executed
            if statement.lstrip().startswith(("ALTER", "CREATE")) and not is_repeat:
                executed.add(statement)
                raise Interrupted

        try:
            upgrade(connection)
        except Interrupted:
            return False
        return True

    def read_runs(connection: sa.Connection) -> list[sa.Row[tuple[object, ...]]]:
        return list(connection.execute(sa.text("SELECT * FROM actorjobs_runs ORDER BY id")))

    (tmp_path / "other").mkdir()
    async with (
        load_store(FIRST_FORMAT, every_server, tmp_path) as url,
        load_store(FIRST_FORMAT, every_server, tmp_path / "other") as uninterrupted,
    ):
        tries = count(1)
        while not await call(url, upgrade_one_step):
            assert next(tries) < 50
        assert next(tries) > 3
        await migrate(uninterrupted)
        assert await call(url, read_runs) == await call(uninterrupted, read_runs)


async def test_script_fails_before_it_marks_the_store_as_upgraded(old_url: str) -> None:
    _, _, script = upgrade_sql(old_url).partition("-- Running upgrade 20270102 -> 20270105")
    first_statement, _, _ = script.partition(";")
    assert "actorjobs db upgrade" in first_statement
    with pytest.raises(sa.exc.DBAPIError, match="work_key"):
        await call(old_url, lambda connection: connection.exec_driver_sql(first_statement))
    await migrate(old_url)
    await call(old_url, lambda connection: connection.exec_driver_sql(first_statement))
