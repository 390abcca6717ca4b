"""Steps, sleeps and messages while worker processes are killed at random: nothing done is lost or done again."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import text

import actorjobs as aj
from tests.support.waiting import answered
from tests.system.apps import crash_app
from tests.system.support.checker import Effects, read_effects, summary
from tests.system.support.fleet import Fleet, seed_of_test
from tests.system.test_crash import KILL_EVERY_SECONDS, SECONDS, WORKERS, until_all_over

CUSTOMERS = 30
KILLS = round(SECONDS / KILL_EVERY_SECONDS)
SENT = (("1", "2"), ("1", "1", "2"), ("1", "2", "1"), ("1", "2", "2"))
"""What is sent to a run. Each message has its text as its key, so that the run gets it once."""
DISCONNECTED = {aj.Outcome.LOST, aj.Outcome.INTERRUPTED}
"""The ends of an attempt whose worker was killed, or stood still for so long that its runs were taken from it."""


async def until_it_waits(runtime: aj.Runtime, run_id: str) -> None:
    """Until the run waits for a message. Not for ever: what never comes to wait is found at the end."""
    for _ in range(20):
        steps = await answered(lambda: runtime.runs.steps(run_id))
        if any(one.name.startswith("wait_for") and not one.is_finished for one in steps):
            return
        await asyncio.sleep(0.5)


async def place_order(runtime: aj.Runtime, dice: random.Random) -> str:
    """Dispatch a run and send its messages: some wake it, others come before it waits for them. Returns its id."""
    envelope = crash_app.order.envelope()  # sent twice, it makes one run
    run = await answered(lambda: runtime.dispatch(envelope))
    sent = dice.choice(SENT)
    for number, message in enumerate(sent):
        if message not in sent[:number] and dice.random() < 0.5:
            await until_it_waits(runtime, run.id)
        with suppress(aj.RunStateConflict):  # it is over: the end shows whether it has got both
            await answered(partial(runtime.runs.send, run.id, "part", message, key=message))
        await asyncio.sleep(dice.uniform(0, dice.choice((0, 0.2, 2))))  # many come just when the run falls asleep
    return run.id


async def customer(runtime: aj.Runtime, dice: random.Random, kills: asyncio.Task[None]) -> Sequence[str]:
    """Place one order after the other, as long as workers are killed. Returns the ids of their runs."""
    placed = list[str]()
    while not kills.done():
        placed.append(await place_order(runtime, dice))
    return placed


async def kill(fleet: Fleet, effects: Path, dice: random.Random) -> None:
    """Kill workers one by one, each when it has just had an effect, or soon after. One that still starts has nothing to
    lose, and on a slow machine that would be most of them."""

    def written() -> Mapping[int, int]:
        return {int(file.stem): file.stat().st_size for file in effects.glob("*.jsonl")}

    for _ in range(KILLS):
        await asyncio.sleep(dice.uniform(0, 2) * KILL_EVERY_SECONDS)
        before = now = written()
        while not (at_work := [one for one in fleet.processes if now.get(one.pid, 0) > before.get(one.pid, 0)]):
            await asyncio.sleep(0.005)
            now = written()
        await asyncio.sleep(dice.choice((0, dice.uniform(0, 0.5))))
        victim = dice.choice(at_work)
        victim.kill()
        await victim.wait()
        await fleet.replace_dead()


def broken(
    run: aj.Run, attempts: Sequence[aj.Attempt], seen: Mapping[int, Effects], bookings: Sequence[int]
) -> Iterable[str]:
    """What is wrong with a run. `bookings` are the attempts that have left a row in the application's table."""
    about = f"{run.id} after {[str(one.outcome) for one in attempts]}"
    if run.state is not aj.RunState.SUCCEEDED:
        yield f"{about} is {run.state} ({run.reason}): {[error.message for error in run.errors]}"
    elif len(bookings) != 1:
        yield f"{about} has booked {len(bookings)} times, in attempts {bookings}"
    elif run.result != [*bookings, "1", "2"]:
        yield f"{about} has returned {run.result}, should be the attempt that booked ({bookings}) and messages 1 and 2"
    charges = [number for number, effects in seen.items() for _ in effects.started]
    shipments = [number for number, effects in seen.items() if effects.ended]
    cut_off = [one.number for one in attempts if one.outcome in DISCONNECTED]
    if not charges or not shipments or len(charges) + len(shipments) > 2 + len(cut_off):
        yield f"{about} has charged in attempts {charges} and shipped in {shipments}, cut off were only {cut_off}"


@pytest.mark.long
async def test_steps_are_kept_when_workers_are_killed(system_store_url: str, tmp_path: Path) -> None:
    seed = seed_of_test()
    dice = random.Random(seed)
    effects = tmp_path / "effects"
    effects.mkdir()
    environment = {"ACTORJOBS_STORE_URL": system_store_url, "CRASH_EFFECTS": str(effects)}
    environment["ACTORJOBS_COUNT_LOST_ATTEMPTS"] = "false"  # a run that is hit five times in a row is not to blame
    fleet = Fleet("tests.system.apps.crash_app:runtime", environment, tmp_path)
    runtime = aj.Runtime(store=system_store_url, jobs=[crash_app.order])
    async with runtime.client():
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE bookings (run VARCHAR(36), attempt INTEGER)"))
        try:
            for _ in range(WORKERS):
                await fleet.start()
            async with asyncio.TaskGroup() as tasks:
                kills = tasks.create_task(kill(fleet, effects, dice))
                customers = [tasks.create_task(customer(runtime, dice, kills)) for _ in range(CUSTOMERS)]
            await until_all_over(runtime, fleet)
        finally:
            await fleet.stop()
        bookings = defaultdict[str, list[int]](list)
        async with runtime.store.engine.begin() as connection:
            for run_id, attempt in await connection.execute(text("SELECT run, attempt FROM bookings")):
                bookings[run_id].append(attempt)
        seen = read_effects(effects)
        runs = {run_id: await runtime.runs.get(run_id) for one in customers for run_id in one.result()}
        attempts = {run_id: await runtime.runs.attempts(run_id) for run_id in runs}
        wrong: list[str] = []
        for run_id, run in runs.items():
            for words in broken(run, attempts[run_id], seen[run_id], bookings[run_id]):
                steps = [f"{one.name} {one.result}" for one in await runtime.runs.steps(run_id)]
                wrong.append(f"{words}. Its steps: {steps}")
    print(f"\nseed {seed}: {KILLS} kills, {summary(runs, attempts)}")
    assert not wrong, f"seed {seed}: {len(wrong)} promises broken, among them:\n" + "\n".join(wrong[:20])
