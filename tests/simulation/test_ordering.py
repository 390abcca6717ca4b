"""Compare random scenarios of ordered runs with a model that keeps one list per key."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

import actorjobs as aj
from actorjobs._store.limits.ordering import Ordering
from actorjobs.testing.harness import JobHarness

STEPS = 60
TICK = 60


@dataclass
class ModelRun:
    id: str
    outcomes: list[str]
    due: int


@dataclass
class ModelKey:
    waiting: list[ModelRun] = field(default_factory=list[ModelRun])
    delayed: list[ModelRun] = field(default_factory=list[ModelRun])
    dead: list[ModelRun] = field(default_factory=list[ModelRun])
    attempts: list[str] = field(default_factory=list[str])

    def advance(self, now: int) -> None:
        self.waiting += [run for run in self.delayed if run.due <= now]
        self.delayed = [run for run in self.delayed if run.due > now]
        while self.waiting and self.waiting[0].due <= now:
            head = self.waiting[0]
            self.attempts.append(head.id)
            outcome = head.outcomes.pop(0)
            if outcome == "snooze":
                head.due = now + 2
                continue
            self.waiting.pop(0)
            if outcome == "fail":
                self.dead.append(head)


async def run_scenario(store: str, seed: int) -> None:
    rng = random.Random(seed)
    keys = [ModelKey(), ModelKey()]
    attempts: list[list[str]] = [[], []]

    async def handle(ctx: aj.JobContext, account: int, outcomes: list[str]) -> None:
        attempts[account].append(ctx.run_id)
        if outcomes[ctx.attempt - 1] == "snooze":
            raise aj.Snooze(2 * TICK)
        if outcomes[ctx.attempt - 1] == "fail":
            raise aj.Fail("Rejected.")

    jobs = [aj.job(f"model:{queue}", queue=queue, limits=aj.Ordered(by="account"))(handle) for queue in "ab"]
    async with JobHarness(*jobs, store=store) as harness:
        now = 0
        for _ in range(STEPS):
            account = rng.randrange(len(keys))
            key = keys[account]
            [action] = rng.choices(["dispatch", "cancel", "retry", "tick"], [6, 1, 1, 2])
            if action == "dispatch":
                outcomes = [*rng.choices(["snooze", "fail"], [2, 1], k=rng.randrange(3)), "succeed"]
                delay = rng.choice([0, 0, 1, 3])
                job = rng.choice(jobs).options(priority=rng.randrange(3), delay=delay * TICK or None)
                key.delayed.append(ModelRun((await job.dispatch(account, outcomes)).id, outcomes, now + delay))
            elif action == "cancel" and key.waiting:
                await harness.runtime.runs.cancel(key.waiting.pop(rng.randrange(min(len(key.waiting), 2))).id)
            elif action == "retry" and key.dead and not any(run.id in key.attempts for run in key.waiting[1:]):
                run = key.dead.pop()
                key.waiting.insert(1, run)
                await harness.runtime.runs.retry(run.id)
            now += action == "tick"
            await harness.advance(TICK if action == "tick" else 0)
            for key in keys:
                key.advance(now)
            assert attempts == [key.attempts for key in keys], f"seed {seed}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_attempts_match_the_model(every_url: str, seed: int) -> None:
    await run_scenario(every_url, seed)


@pytest.mark.slow_variants
@pytest.mark.parametrize("method", ["start", "sweep"])
async def test_seeded_fault_is_detected(sqlite_url: str, monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    def skip(*args: object, **kwargs: object) -> None: ...

    monkeypatch.setattr(Ordering, method, skip)
    with pytest.raises(AssertionError, match="seed 0"):
        await run_scenario(sqlite_url, 0)
