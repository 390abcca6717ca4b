"""The kinds of request that the application serves, and the effects that each must have."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

ATTEMPTS = 2
CENTS = 500
PIECES = 11
"""The children of a fan-out. Ten are still pending when the first finishes."""
FAILED = ("dead_lettered", "canceled", "expired")

CALLBACK = "report_failure"
"""The `on_failure` job, whose runs the operators leave alone."""

# These durations are in seconds.
BACKOFF = 10
CHILD_DELAY = 20
DEADLINE = 150
EXPIRY = 90
LATENCY = 3
RATE_PERIOD = 30
SLEEP = 100
SNOOZE = 70
TIMEOUT = 60
RETENTION = 7 * 86400

BUDGET = 5
"""The units that the weighted job may use per `RATE_PERIOD`."""


class Kind(NamedTuple):
    jobs: tuple[str, ...]
    effects: tuple[str, ...]


def _kind(jobs: str, effects: str | None = None) -> Kind:
    return Kind(tuple(jobs.split()), tuple((effects or jobs).split()))


SAGAS = ("saga", "deadline")
"""The orders that refund their charge if they cannot ship."""
ORDERS = (*SAGAS, "order")
ORDERED = ("ordered", "held")
UNIQUE = ("unique", "latest", "throttled")
"""The kinds in which one request's run may do the work of another."""
TRANSACTIONAL = ("completed", "recorded", "checkpointed")
KEYED = ("plain", "parameters", "chain", "agent", "completed", "subscription", *ORDERS)
"""The kinds that are dispatched with an idempotency key."""
DURABLE = (*ORDERS, "agent", "promoted", "recorded", "resubmitted", "subscription", "paced", "fan_out", "fallback")

AWAITED = {
    "nested": ("branch1", "branch2"),
    "branch1": ("leaf1",),
    "branch2": ("leaf2",),
    "crossing": ("remote",),
    "remote": ("returned",),
    "chain_parent": ("link4", "link5"),
}
"""The jobs whose ordinary handlers wait, each with the jobs that it waits for."""
REMOTE_QUEUE = "remote"
"""The queue of the job with the same name."""

_SIMPLE = ("plain", "parameters", "sync", "expiring", "retired", "distinct", "limited", "rated", "breaker", "streamed")

KINDS = {
    **{name: _kind(name) for name in (*_SIMPLE, *UNIQUE, *ORDERED, *TRANSACTIONAL, "paced", "weighted", "resubmitted")},
    "referenced": _kind("referenced"),
    **{name: _kind(f"{name} pack", "charge receipt pack ship") for name in ORDERS},
    "chunked": _kind("chunked followup"),
    "fan_out": _kind("fan_out piece", "assemble"),
    "fallback": _kind("fallback card1 card2", "deliver"),
    "chain": _kind("link1 link2 link3"),
    "nested": _kind("nested branch1 branch2 leaf1 leaf2"),
    "crossing": _kind("crossing remote returned"),
    "chain_parent": _kind("chain_parent link4 link5"),
    "after": _kind("left right join"),
    "batch": _kind("part1 part2 then catch finally", "part1 part2 then finally"),
    "scheduled": _kind("scheduled", "tick1 tick2"),
    "promoted": _kind("promoted", "reserve confirm"),
    "subscription": _kind("subscription", "month1 month2"),
    "agent": _kind("agent", "tool reply"),
}

PREREQUISITES: dict[str, Sequence[str]] = {
    "link2": ["link1"],
    "link3": ["link2"],
    "link5": ["link4"],
    "join": ["left", "right"],
    "then": ["part1", "part2"],
    "ship": ["charge", "pack"],
    **AWAITED,
}
SLEEPS = {"pack": "charge", "month2": "month1", "reply": "tool"}
"""The effects that follow another effect and a sleep."""

MIXINS = ("all_unique", "all_ordered", "all_limited", "all_chunked", "all_callbacks")
"""The settings that add a feature to every job that lacks it, without changing its effects."""
SETTINGS = (*MIXINS, "all_keyed", "encryption", "fairness", "same_host", "third_worker", "transactions")

UPCASTS = ("bump_version", "use_cents")
LIMIT_CHANGES = ("add_limit", "raise_limit", "replace_limit", "remove_limit")
CHANGES = {
    **dict.fromkeys((*UPCASTS, *LIMIT_CHANGES, "add_field", "move_queue"), tuple(KINDS)),
    **dict.fromkeys(("add_timeout", "raise_attempts", "retire_queue"), tuple(KINDS)),
    "add_step": ORDERS,
    "rename_sleep": SAGAS,
    "make_durable": ("promoted",),
    "upgrade_model": ("agent",),
    "remove_job": ("retired",),
}
"""The changes that a release can make, and the kinds that they affect."""
