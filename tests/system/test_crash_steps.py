"""Kill workers at random during steps, sleeps and waits. No recorded step is lost or repeated."""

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
from tests.system.support.checker import Effects, read_effects, summarize
from tests.system.support.fleet import Fleet, choose_seed
from tests.system.test_crash import KILL_INTERVAL, SECONDS, WORKERS, wait_until_finished

CUSTOMERS = 30
KILLS = round(SECONDS / KILL_INTERVAL)
MESSAGE_SEQUENCES = (("1", "2"), ("1", "1", "2"), ("1", "2", "1"), ("1", "2", "2"))
"""The message sequences. The text of a message is also its key, so duplicates are dropped."""
ABORTED_OUTCOMES = {aj.types.Outcome.LOST, aj.types.Outcome.INTERRUPTED}
"""The outcomes of an attempt whose worker was killed or stalled until it lost its lease."""


async def wait_for_suspension(runtime: aj.Runtime, run_id: str) -> None:
    """Wait up to 10 s for the run to wait for a message. The final check detects a stuck run."""
    for _ in range(20):
        steps = await answered(lambda: runtime.runs.steps(run_id))
        if any(step.awaited_messages for step in steps):
            return
        await asyncio.sleep(0.5)


async def place_order(runtime: aj.Runtime, rng: random.Random) -> str:
    """Dispatch a run, send its messages, and return its ID.

    Some messages resume the run, and others arrive before it waits for them.
    """
    envelope = crash_app.order.envelope()  # Dispatching an envelope twice creates one run.
    run = await answered(lambda: runtime.dispatch(envelope))
    sent = rng.choice(MESSAGE_SEQUENCES)
    for number, message in enumerate(sent):
        if message not in sent[:number] and rng.random() < 0.5:
            await wait_for_suspension(runtime, run.id)
        with suppress(aj.RunStateConflict):  # The run has finished. The final check verifies its messages.
            await answered(partial(runtime.runs.send, run.id, "part", message, key=message))
        await asyncio.sleep(rng.uniform(0, rng.choice((0, 0.2, 2))))  # Many messages arrive just as the run suspends.
    return run.id


async def place_orders(runtime: aj.Runtime, rng: random.Random, kills: asyncio.Task[None]) -> Sequence[str]:
    """Place orders for as long as workers are being killed, and return the run IDs."""
    placed: list[str] = []
    while not kills.done():
        placed.append(await place_order(runtime, rng))
    return placed


async def kill(fleet: Fleet, effects: Path, rng: random.Random) -> None:
    """Kill workers one at a time, each shortly after it has logged an effect.

    Killing a worker that is still starting tests nothing, and on a slow machine most
    workers would be starting.
    """

    def log_sizes() -> Mapping[int, int]:
        return {int(file.stem): file.stat().st_size for file in effects.glob("*.jsonl")}

    for _ in range(KILLS):
        await asyncio.sleep(rng.uniform(0, 2) * KILL_INTERVAL)
        before = now = log_sizes()
        while not (
            active := [worker for worker in fleet.processes if now.get(worker.pid, 0) > before.get(worker.pid, 0)]
        ):
            await asyncio.sleep(0.005)
            now = log_sizes()
        await asyncio.sleep(rng.choice((0, rng.uniform(0, 0.5))))
        victim = rng.choice(active)
        victim.kill()
        await victim.wait()
        await fleet.replace_dead()


def check_run(
    run: aj.types.Run, attempts: Sequence[aj.types.Attempt], run_effects: Mapping[int, Effects], bookings: Sequence[int]
) -> Iterable[str]:
    """Yield the violations in a run.

    `bookings` lists the attempts that inserted a row into the application's table.
    """
    label = f"{run.id} after {[str(attempt.outcome) for attempt in attempts]}"
    if run.state is not aj.RunState.SUCCEEDED:
        yield f"{label} is {run.state} ({run.reason}): {[error.message for error in run.errors]}"
    elif len(bookings) != 1:
        yield f"{label} has booked {len(bookings)} times, in attempts {bookings}"
    elif run.result != [*bookings, "1", "2"]:
        yield f"{label} has returned {run.result}, should be the attempt that booked ({bookings}) and messages 1 and 2"
    charges = [number for number, effects in run_effects.items() for _ in effects.started]
    shipments = [number for number, effects in run_effects.items() if effects.ended]
    aborted = [attempt.number for attempt in attempts if attempt.outcome in ABORTED_OUTCOMES]
    if not charges or not shipments or len(charges) + len(shipments) > 2 + len(aborted):
        yield f"{label} has charged in attempts {charges} and shipped in {shipments}, but only {aborted} were aborted"


@pytest.mark.long
async def test_steps_are_not_repeated_when_workers_are_killed(system_store_url: str, tmp_path: Path) -> None:
    seed = choose_seed()
    rng = random.Random(seed)
    effects = tmp_path / "effects"
    effects.mkdir()
    environment = {"ACTORJOBS_STORE_URL": system_store_url, "CRASH_EFFECTS": str(effects)}
    environment["ACTORJOBS_COUNT_LOST_ATTEMPTS"] = "false"  # Random kills must not poison a run.
    fleet = Fleet("tests.system.apps.crash_app:runtime", environment, tmp_path)
    runtime = aj.Runtime(store=system_store_url, jobs=[crash_app.order])
    async with runtime.client():
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE bookings (run VARCHAR(36), attempt INTEGER)"))
        try:
            for _ in range(WORKERS):
                await fleet.start()
            async with asyncio.TaskGroup() as tasks:
                kills = tasks.create_task(kill(fleet, effects, rng))
                customers = [tasks.create_task(place_orders(runtime, rng, kills)) for _ in range(CUSTOMERS)]
            await wait_until_finished(runtime, fleet)
        finally:
            await fleet.stop()
        bookings = defaultdict[str, list[int]](list)
        async with runtime.store.engine.begin() as connection:
            for run_id, attempt in await connection.execute(text("SELECT run, attempt FROM bookings")):
                bookings[run_id].append(attempt)
        effects_by_run = read_effects(effects)
        runs = {run_id: await runtime.runs.get(run_id) for task in customers for run_id in task.result()}
        attempts = {run_id: await runtime.runs.attempts(run_id) for run_id in runs}
        errors: list[str] = []
        for run_id, run in runs.items():
            for error in check_run(run, attempts[run_id], effects_by_run[run_id], bookings[run_id]):
                steps = [f"{step.name} {step.result}" for step in await runtime.runs.steps(run_id)]
                errors.append(f"{error}. Its steps: {steps}")
    print(f"\nseed {seed}: {KILLS} kills, {summarize(runs, attempts)}")
    assert not errors, f"seed {seed}: {len(errors)} violations, including:\n" + "\n".join(errors[:20])
