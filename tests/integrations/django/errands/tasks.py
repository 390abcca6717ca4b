"""Tasks defined with `django.tasks`."""

from __future__ import annotations

import asyncio
import os
import threading

import actorjobs as aj
import tests.integrations.django.errands.search  # noqa: F401
from actorjobs.integrations.django import job_options
from tests.integrations.django.errands.api import TaskContext, task


@task
def add(a: int, b: int) -> int:
    return a + b


@task(takes_context=True)
async def number(context: TaskContext) -> int:
    return context.attempt


@task
@job_options(isolation="process")
def process_id() -> int:
    return os.getpid()


@task
def export_everything() -> str:
    return "x" * 300_000


class Declined(Exception): ...


@task
@job_options(retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
def fail() -> None:
    raise Declined("no such order")


@task(takes_context=True)
def snooze_once(context: TaskContext) -> str:
    if context.attempt == 1:
        raise aj.Snooze(0)
    return "awake"


@task
@job_options(retry=aj.Retry(attempts=5, never=(Declined,)))
def give_up() -> None:
    raise Declined("no such order")


has_started = threading.Event()
has_snoozed = threading.Event()


@task
async def linger() -> None:
    has_started.set()
    await asyncio.Event().wait()


@task
@job_options(unique=aj.Unique())
def synchronize(customer_id: int, is_full: bool = False) -> None: ...


@task(takes_context=True)
@job_options(unique=aj.Unique(by=["customer_id"]))
def remind(context: TaskContext, customer_id: int, text: str = "") -> int:
    return customer_id


@task
@job_options(unique=aj.Unique(by=["index"]), plaintext_fields=["region"])
def reindex(index: str = "orders", region: str = "eu", is_full: bool = False) -> None: ...


@task
@job_options(
    limits=[aj.Rate(1, per=86400, by="customer_id"), aj.Concurrency(2, by="customer_id")],
    plaintext_fields=["customer_id"],
)
def bill(customer_id: int) -> None: ...


@task
@job_options(unique=aj.Unique(["page"], on_conflict="replace"))
def publish(page: int, is_slow: bool = False) -> None:
    if is_slow:
        has_snoozed.set()
        raise aj.Snooze(3600)


@task
@job_options(limits=aj.Rate(100, per=86400, cost="tokens", by="tenant", key="tokens"))
def summarize(text: str, tokens: int = 60) -> None: ...


@aj.job("errands:report")
def report_failure(failure: aj.Failure) -> list[int]:
    return failure.payload_sync(refuse)["args"]


@task
@job_options(on_failure=report_failure)
def refuse(n: int) -> None:
    raise Declined
