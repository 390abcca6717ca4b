"""Queue names for actorjobs trials, which the driver needs without importing jobs."""

from __future__ import annotations

from benchmarks.harness.plan import Plan

QUEUE = "bench"
SERVED = 10
"""The number of a plan's numbered queues that receive runs and are served."""


def numbered_queue(number: int) -> str:
    return f"{QUEUE}-{number}"


def declared_queues(plan: Plan) -> list[str]:
    """Return the names of all queues that the plan declares."""
    return [QUEUE, *(numbered_queue(number) for number in range(plan.queues))]


def served_queues() -> list[str]:
    return [numbered_queue(number) for number in range(SERVED)]
