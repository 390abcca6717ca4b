"""Random durable programs give the reference's result, wherever they are interrupted."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

import actorjobs as aj
from actorjobs._jobs.durable.branches import Branch, Scheduler
from actorjobs._jobs.durable.gate import Gate
from tests.features.durable.model.programs import Block, Programs, Step
from tests.features.durable.model.runtime import Trial
from tests.features.durable.model.simulation import Interruption, Simulation, Violation

QUICK_SEEDS = range(20, 32)
"""The seeds of some small programs that together contain every kind of node."""
QUICK_POINTS = 40
"""The size limit of quick programs. Interrupting every point takes quadratic time."""


@pytest.fixture
def without_tracebacks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Record errors without their tracebacks, which take most of a simulation's time."""

    def describe(error: BaseException) -> aj.types.ErrorInfo:
        return aj.types.ErrorInfo(name=type(error).__name__, message=str(error))

    monkeypatch.setattr("actorjobs._codec.truncate_error", describe)


def generate(rng: Random) -> tuple[Block, Block]:
    """Return a program and its next release."""
    programs = Programs(rng)
    program = programs.block()
    return program, programs.release(program)


def interrupt_everywhere(seeds: Iterable[int], interruption: Interruption, max_points: int) -> None:
    """Interrupt each program at every await point, or at a sample if it has too many."""
    for seed in seeds:
        rng = Random(seed)
        program, released = generate(rng)
        points = range(1, Simulation(program, {}, seed=seed).run() + 1)
        for point in points if len(points) <= max_points else rng.sample(points, 3):
            Simulation(program, {point: interruption}, seed=seed, released=released).run()


def interrupt_repeatedly(rng: Random, interruptions: Iterable[Interruption]) -> None:
    program, released = generate(rng)
    point = rng.randint(1, Simulation(program, {}).run())
    plan: dict[int, Interruption] = {}
    for interruption in interruptions:
        plan[point] = interruption
        point += rng.randint(1, 12)  # Interruptions interact when one arrives during the recovery from another.
    Simulation(program, plan, released=released).run()


@pytest.mark.usefixtures("without_tracebacks")
class TestSimulation:
    @pytest.mark.slow
    @pytest.mark.parametrize("interruption", Interruption)
    def test_interruption_at_every_point(self, interruption: Interruption) -> None:
        interrupt_everywhere(QUICK_SEEDS, interruption, QUICK_POINTS)

    @pytest.mark.long
    @pytest.mark.parametrize("interruption", Interruption)
    def test_interruption_at_every_point_of_many_programs(self, interruption: Interruption) -> None:
        interrupt_everywhere(range(100), interruption, 100)

    @pytest.mark.parametrize("first", [Interruption.KILL, Interruption.SHUTDOWN, Interruption.ZOMBIE])
    def test_retry_that_is_cut_off_finishes_before_a_cancellation(self, first: Interruption) -> None:
        program = (Step("n0", failures=1), Step("n1"))
        for point in range(1, Simulation(program, {}).run()):
            Simulation(program, {point: first, point + 1: Interruption.CANCEL}).run()

    @given(st.randoms(use_true_random=False), st.lists(st.sampled_from(Interruption), min_size=2, max_size=2))
    def test_two_interruptions(self, rng: Random, interruptions: list[Interruption]) -> None:
        interrupt_repeatedly(rng, interruptions)

    @pytest.mark.long
    @pytest.mark.parametrize("first", Interruption)
    def test_several_interruptions_of_many_programs(self, first: Interruption) -> None:
        for seed in range(300):
            rng = Random(seed)
            interrupt_repeatedly(rng, [first, *rng.choices(list(Interruption), k=rng.randint(1, 3))])

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("owner", "name", "mutant", "interruption", "violation"),
        [
            (Gate, "check", lambda _: None, Interruption.SHUTDOWN, "began behind the gate"),
            (
                Scheduler,
                "runnable",
                property(lambda _: 0, lambda *_: None),
                Interruption.DRAIN,
                "(was suspended|ended late)",
            ),
            (Branch, "has_seen_cancel", property(lambda _: False, lambda *_: None), Interruption.CANCEL, "again"),
        ],
        ids=["no gate", "eager suspension", "repeated cancellation"],
    )
    def test_mutant_is_caught(
        self,
        monkeypatch: pytest.MonkeyPatch,
        owner: type,
        name: str,
        mutant: object,
        interruption: Interruption,
        violation: str,
    ) -> None:
        monkeypatch.setattr(owner, name, mutant, raising=owner is not Scheduler)
        with pytest.raises(Violation, match=f"^.*{violation}"):
            interrupt_everywhere(QUICK_SEEDS, interruption, QUICK_POINTS)


async def interrupt_runtime(url: str, seeds: Iterable[int], *, is_async: bool, samples: int) -> None:
    for seed in seeds:
        rng = Random(seed)
        program = Programs(rng, has_branches=is_async).block()
        points = range(1, await Trial(url, program, is_async=is_async).run() + 1)
        for how in (Interruption.SHUTDOWN, Interruption.CANCEL):
            for point in rng.sample(points, min(samples, len(points))):
                await Trial(url, program, is_async=is_async, at=point, how=how).run()


@pytest.mark.parametrize("is_async", [True, False], ids=["async", "def"])
class TestRuntime:
    @pytest.mark.slow
    async def test_shutdown_and_cancellation(self, every_url: str, is_async: bool) -> None:
        await interrupt_runtime(every_url, [2, 29], is_async=is_async, samples=1)

    @pytest.mark.long
    async def test_shutdown_and_cancellation_of_many_programs(self, every_url: str, is_async: bool) -> None:
        await interrupt_runtime(every_url, range(8), is_async=is_async, samples=2)
