"""The jobs of the generated programs, which record their effects.

Every job takes a label, a key, and the number of attempts that fail.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import actorjobs as aj

TWICE = aj.Retry(attempts=2, backoff=aj.Fixed(3))
IN_ORDER = aj.Ordered(by="key")
QUEUED = aj.Unique(["key"], while_="queued")
LATEST = aj.Unique(["key"], while_="queued", on_conflict="replace")
QUEUES = {"default": 10, "serial": 1}
SERIAL: dict[str, Any] = {"queue": "serial", "order": "serial"}
"""The options for the queue with one actor and no limits, whose effects have a total order."""

effects: list[tuple[str, str]] = []
"""The order that each effect belongs to, or an empty string, and its description."""


def _record(ctx: aj.JobContext, order: str, label: str, key: int) -> None:
    effects.append((order.format(key=key, tenant=ctx.tenant), f"{ctx.job}({label}, {key}) for {ctx.tenant}"))


def _define(name: str, *, order: str = "", **options: Any) -> Callable[..., Any]:
    async def perform(ctx: aj.JobContext, label: str, key: int, fails: int = 0) -> str:
        await ctx.progress(0.5, label)
        if ctx.attempt <= fails:
            raise ValueError(label)
        _record(ctx, order, label, key)
        return label

    return aj.job(name, retry=TWICE, **options)(perform)


def _define_durable(name: str, *, order: str = "", **options: Any) -> Callable[..., Any]:
    async def collect(ctx: aj.DurableContext, label: str, key: int, fails: int = 0) -> str:
        async def report() -> str:
            _record(ctx, order, "+".join(parts), key)
            return "+".join(parts)

        parts = [label]
        while (note := await ctx.wait_for("note", str, timeout=4)) is not None:
            parts.append(note)
        if ctx.failures < fails:
            raise ValueError(label)
        return await ctx.step("report", report)

    return aj.job(name, retry=TWICE, **options)(collect)


JOBS = {
    job.name: job
    for job in (
        _define("dependent"),
        _define("plain", **SERIAL),
        _define("identical", unique=aj.Unique(), **SERIAL),
        _define("active", unique=aj.Unique(["key"]), **SERIAL),
        _define("active_raise", unique=aj.Unique(["key"], on_conflict="raise"), **SERIAL),
        _define("active_replace", unique=aj.Unique(["key"], on_conflict="replace"), **SERIAL),
        _define("throttled", unique=aj.Unique(["key"], period=20), **SERIAL),
        _define("queued", unique=QUEUED),
        _define("queued_raise", unique=aj.Unique(["key"], while_="queued", on_conflict="raise"), **SERIAL),
        _define("latest", unique=LATEST, order="latest {tenant} {key}"),
        _define(
            "debounced",
            unique=aj.Unique(["key"], while_="queued", on_conflict="replace", max_wait=8),
            order="debounced {tenant} {key}",
        ),
        _define("add", unique=QUEUED, limits=IN_ORDER, order="shared {key}"),
        _define("update", unique=LATEST, limits=IN_ORDER, order="shared {key}"),
        _define("remove", limits=IN_ORDER, order="shared {key}"),
        _define("post", limits=aj.Ordered(by="key", on_dead_letter="hold"), order="shared {key}"),
        _define_durable("inbox"),
        _define_durable("digest", unique=QUEUED),
        _define_durable("latest_digest", unique=LATEST, limits=IN_ORDER, order="shared {key}"),
    )
}
DURABLE = {"inbox", "digest", "latest_digest"}
DEFERRED = {"queued", "latest", "debounced", "add", "update", "digest", "latest_digest"}
"""The jobs whose dispatches with `tx=` are deferred on a server."""
REPLACING = {"active_replace", "latest", "debounced", "update", "latest_digest"}
"""The jobs that accept no idempotency key."""
