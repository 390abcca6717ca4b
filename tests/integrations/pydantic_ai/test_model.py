"""Random agent runs with failures and shutdowns, checked against a reference model.

Set ACTORJOBS_PROGRAMS to run more of them.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from itertools import pairwise
from random import Random
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._model.work_key import derive_step_key
from tests.features.durable.effects import define, done
from tests.integrations.pydantic_ai.scripted import build_agent, decide, questions
from tests.support.waiting import becomes, until


def predict(turns: list[list[str]], denied: set[str]) -> tuple[str, set[str]]:
    """Return the output and the effects of an uninterrupted run."""
    items = [item for turn in turns for item in turn]
    effects = {f"model {turn}" for turn in range(len(turns) + 1)} | (set(items) - denied)
    effects |= {f"ask {item}" for item in items if item.startswith("refund")}
    effects |= {f"result {item.upper()}" for item in set(items) - denied}
    return " ".join("denied" if item in denied else item.upper() for item in items), effects


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("ACTORJOBS_PROGRAMS", "5"))))
async def test_interruptions_repeat_no_recorded_call(
    sqlite_url: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._jobs.durable.branches.STAY_SECONDS", 0.02)
    random = Random(seed)
    turns = [
        [f"item{turn}{index}" for index in range(random.randint(1, 4))] + [f"refund{turn}"] * random.randint(0, 1)
        for turn in range(random.randint(1, 3))
    ]
    refunds = [turn[-1] for turn in turns if turn[-1].startswith("refund")]
    denied = {item for item in refunds if random.random() < 0.3}
    output, effects = predict(turns, denied)
    faults = {name: random.choice(["fail", "stop", "hang"]) for name in sorted(effects) if random.random() < 0.4}
    # Parallel calls finish in reverse order, but they are replayed in the order of the calls.
    follows = {item: other for turn in turns for item, other in pairwise(turn) if other not in refunds}
    must_stop = asyncio.Event()
    steps: dict[str, str] = {}
    expected = Counter(effects)
    answered: set[str] = set()
    started: list[str] = []

    async def effect(name: str) -> None:
        done.append(name)
        steps[name] = aj.current_context().idempotency_key
        fault = faults.pop(name, None)
        if fault == "fail":
            expected[name] += 1
            raise OSError("down")
        started.append(name)
        if name in follows:
            await until(lambda: must_stop.is_set() or f"result {follows[name].upper()}" in done)
        if fault is not None:
            must_stop.set()
        if fault == "hang" and not grace:
            await asyncio.Event().wait()

    async def observe(_ctx: Any, events: Any) -> None:
        async for event in events:
            if event.event_kind == "function_tool_result" and event.part.outcome == "success":
                await effect(f"result {event.part.content}")

    async def handler(ctx: aj.DurableContext) -> str:
        return (await build_agent(effect, event_stream_handler=observe).run(",".join(map(" ".join, turns)))).output

    async def has_finished() -> bool:
        return (await client.runs.get(handle.id)).state in ("succeeded", "dead_lettered")

    async def answer_until_stopped() -> bool:
        for token, item in zip(list(questions), refunds, strict=False):
            if token not in answered:
                answered.add(token)
                await decide(worker, token, approve=item not in denied)
        return must_stop.is_set() or await has_finished()

    job = define(handler, retry=aj.Retry(2, aj.Fixed(0)))
    async with aj.Runtime(store=sqlite_url, jobs=[job]).client() as client:
        handle = await job.dispatch()
        while not await has_finished():
            grace = random.choice([0, 600])
            must_stop.clear()
            started.clear()
            async with aj.Runtime(store=sqlite_url, jobs=[job], grace=grace) as worker:
                await becomes(answer_until_stopped)
            if not grace:  # Only a call that was cut off before it was recorded may be repeated.
                finished = [step for step in await client.runs.steps(handle.id) if step.state == "done"]
                recorded = {derive_step_key(handle.id, step.name) for step in finished}
                expected.update({name for name in started if steps[name] not in recorded})
        run = await handle.run()
    assert run.result == output, run.errors
    assert Counter(done) == expected
