"""Adapter for actorjobs, using its public API and its worker command."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, nullcontext
from typing import Any

from pydantic import BaseModel

import actorjobs as aj
from actorjobs._runtime.broker import OpenTopology
from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan
from benchmarks.reporting.sampling import Sampler
from benchmarks.systems.actorjobs import migrate
from benchmarks.systems.actorjobs.names import QUEUE, SERVED, declared_queues, numbered_queue

CONNECT_SECONDS = 30.0

plan = Plan.current()
sampler = Sampler()
if plan.is_traced:  # Untraced trials must not load the SDK.
    from benchmarks.overhead import spans

    spans.record()


class Welcome(BaseModel):
    email: str
    title: str


class Timed(Welcome):
    due_at: float


class Numbered(Welcome):
    index: int


@aj.job("bench:noop", queue=QUEUE, limits=[aj.Concurrency(1, by="email")] if plan.has_limit else [])
async def noop(payload: Welcome) -> None:
    if sampler.is_enabled:  # Start at the first run, to exclude startup costs.
        sampler.start()
    await handlers.noop(payload.email, payload.title)


@aj.job("bench:io", queue=QUEUE)
async def io(payload: Welcome) -> None:
    await handlers.io(payload.email, payload.title)


@aj.job("bench:latency", queue=QUEUE)
async def latency(payload: Timed) -> None:
    await handlers.latency(payload.due_at, payload.email, payload.title)


@aj.job("bench:retry", queue=QUEUE, retry=aj.Retry(attempts=3, backoff=aj.Fixed(handlers.RETRY_SECONDS)))
async def retry(payload: Numbered) -> None:
    await handlers.retry(payload.index, payload.email, payload.title)


@aj.job("bench:hold", queue=QUEUE)
async def hold(payload: Welcome) -> None:
    await handlers.hold(payload.email, payload.title)


JOBS: dict[str, tuple[Any, type[Welcome]]] = {
    "noop": (noop, Welcome),
    "io": (io, Welcome),
    "latency": (latency, Timed),
    "retry": (retry, Numbered),
    "hold": (hold, Welcome),
}

runtime = aj.Runtime(
    store=plan.database,
    broker=plan.broker,
    namespace=plan.name,
    jobs=[job for job, _ in JOBS.values()],
    queues=dict.fromkeys(declared_queues(plan), plan.concurrency),
    policy=aj.TenantIsolation() if plan.has_tenant else None,
)


async def prepare() -> None:
    await migrate(plan.database, plan.name)
    if plan.broker is not None:
        await OpenTopology(runtime.settings, sorted(runtime.declared_queues)).apply()


class _Sender:
    async def send(self, message: Message) -> None:
        job, model = JOBS[message.job]
        instance = model(**message.arguments)
        if plan.has_session:
            from sqlalchemy.ext.asyncio import AsyncSession  # The ORM would inflate worker memory.

            async with AsyncSession(runtime.store.engine) as session, session.begin():
                await job.dispatch(instance, tx=session)
        elif plan.queues:
            await job.dispatch_to(numbered_queue(message.index % SERVED), instance)
        elif message.delay is None:
            await job.dispatch(instance)
        else:
            await job.dispatch(instance, delay=message.delay)

    async def send_many(self, messages: Sequence[Message]) -> None:
        job, model = JOBS[messages[0].job]
        payloads = [model(**message.arguments) for message in messages]
        await runtime.dispatch_many(job.envelopes(payloads))


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    async with runtime.client():
        async with asyncio.timeout(CONNECT_SECONDS):
            # A client connects to the broker in the background. Wait, as no system is timed while connecting.
            while runtime.health:
                await asyncio.sleep(0.005)
        with aj.tenant("acme") if plan.has_tenant else nullcontext():
            yield _Sender()
