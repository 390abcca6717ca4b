"""A runtime inside anyio task groups and cancel scopes.

A canceled scope raises at every await until the task leaves it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import anyio
import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.runtime.embedding.scenario import double, endless, exercise, open_and_exercise
from tests.support.waiting import TIMEOUT_SECONDS


@pytest.fixture(params=[False, True], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[..., Any]:
    def run(work: Callable[..., Any], *arguments: Any) -> Any:
        return anyio.run(work, *arguments, backend="asyncio", backend_options={"use_uvloop": request.param})

    return run


@pytest.mark.slow
def test_tasks_of_a_group_dispatch_and_wait(runtime: aj.Runtime, run: Callable[..., Any]) -> None:
    results: list[int] = []

    async def dispatch_and_wait(n: int) -> None:
        results.append(await (await double.dispatch(n)).result(timeout=60))

    async def main() -> None:
        async with runtime, anyio.create_task_group() as group:
            for n in range(20):
                group.start_soon(dispatch_and_wait, n)
        async with anyio.create_task_group() as group:  # A task group can also own the runtime.
            group.start_soon(open_and_exercise, runtime)

    run(main)
    assert sorted(results) == [2 * n for n in range(20)]


def test_enclosing_timeout_still_releases_running_runs(runtime: aj.Runtime, run: Callable[..., Any]) -> None:
    async def main() -> str:
        with anyio.move_on_after(TIMEOUT_SECONDS) as scope:
            async with runtime:
                run_id = (await endless.dispatch()).id
                while (await runtime.runs.get(run_id)).state is not aj.RunState.RUNNING:
                    await anyio.sleep(0.01)
                scope.deadline = anyio.current_time()
                await anyio.sleep_forever()
        assert scope.cancelled_caught
        async with runtime.client():
            stored = await runtime.runs.get(run_id)
            assert (stored.state, stored.attempt, stored.failures) == ("queued", 1, 0)
            [attempt] = await runtime.runs.attempts(run_id)
            assert attempt.outcome is aj.types.Outcome.INTERRUPTED
        return run_id

    assert run(main)


@pytest.mark.slow
def test_failing_sibling_task_closes_the_runtime_cleanly(runtime: aj.Runtime, run: Callable[..., Any]) -> None:
    async def fail_when(opened: anyio.Event) -> None:
        await opened.wait()
        raise ConnectionError("sibling failed")

    async def main() -> None:
        opened = anyio.Event()
        async with anyio.create_task_group() as group:
            group.start_soon(fail_when, opened)
            async with runtime:
                await exercise(runtime)
                opened.set()
                await anyio.sleep_forever()

    with pytest.raises(ExceptionGroup) as failed:
        run(main)
    assert failed.group_contains(ConnectionError, match="sibling failed")
    assert not runtime.is_open
    run(open_and_exercise, runtime)


@pytest.mark.slow
def test_canceled_wait_does_not_cancel_the_run(runtime: aj.Runtime, run: Callable[..., Any]) -> None:
    async def main() -> None:
        async with runtime:
            handle = await endless.dispatch()
            with anyio.move_on_after(0.2) as scope:
                await handle.result()
            assert scope.cancelled_caught
            assert (await handle.run()).finished_at is None
            await handle.cancel()

    run(main)


@pytest.mark.slow
def test_canceled_reads_leave_sqlite_usable(runtime: aj.Runtime, run: Callable[..., Any]) -> None:
    run(cancel_reads, runtime)


def test_canceled_reads_leave_postgres_usable(
    make_runtime: MakeRuntime, postgres_url: str, run: Callable[..., Any]
) -> None:
    run(cancel_reads, make_runtime(double, store=postgres_url))


def test_canceled_reads_leave_mariadb_usable(
    make_runtime: MakeRuntime, mariadb_url: str, run: Callable[..., Any]
) -> None:
    run(cancel_reads, make_runtime(double, store=mariadb_url))


async def cancel_reads(runtime: aj.Runtime) -> None:
    async with runtime.client() as client:
        ids = [(await double.dispatch(n)).id for n in range(20)]
        canceled = 0
        for n in range(60):
            with anyio.move_on_after(n / 20_000) as scope:  # 0 to 3 ms
                await client.runs.list()
            canceled += scope.cancelled_caught
        assert canceled >= 1
        assert sorted(run.id for run in await client.runs.list()) == ids
