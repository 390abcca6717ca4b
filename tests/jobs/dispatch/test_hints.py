"""Advice for code that uses a job or a runtime the wrong way."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj


class Order(BaseModel):
    id: int


@aj.job("hints:plain")
def plain(order: int) -> None: ...


@aj.job("hints:model")
async def model(order: Order) -> None: ...


class Ship(aj.Job[Order, None]):
    name = "hints:ship"

    async def perform(self, payload: Order, ctx: aj.JobContext) -> None: ...


@pytest.mark.parametrize("method", ["delay", "apply_async", "send", "defer", "enqueue"])
def test_methods_of_other_queues_say_what_to_call(method: str) -> None:
    jobs = [(plain, "plain"), (model, "model"), (Ship, "Ship"), (Ship.build(), "job"), (plain.options(delay=1), "job")]
    for job, name in jobs:
        assert not hasattr(job, method)
        with pytest.raises(AttributeError, match=rf"no {method}\(\).*await {name}\.dispatch\(.*{name}\.dispatch_sync"):
            getattr(job, method)


def test_job_classes_can_use_those_names() -> None:
    class Mailer:
        def send(self) -> str:
            return "sent"

    class Remind(Ship, Mailer):
        name = "hints:remind"
        delay: int

    assert (Remind(delay=3).delay, Remind(delay=3).send()) == (3, "sent")
    with pytest.raises(aj.PayloadInvalid):
        Remind.build()  # type: ignore[call-arg]


def test_synchronous_code_is_never_told_to_use_async_with() -> None:
    runtime: Any = aj.Runtime()

    def enter() -> None:
        with runtime:
            pass

    for call in (
        lambda: plain.dispatch_sync(1),
        lambda: runtime.run_sync(runtime.diagnose),
        lambda: aj.Producer("amqp://localhost")._submit_sync(plain.envelope(1)),
        enter,
    ):
        with pytest.raises((aj.errors.NoRuntime, TypeError), match="client_sync") as raised:
            call()
        assert "async with" not in str(raised.value)


def test_def_endpoint_is_told_to_use_the_lifespan() -> None:
    with pytest.raises(aj.errors.NoRuntime, match=r"lifespan\(runtime\)"):
        plain.dispatch_sync(1)


async def test_asynchronous_code_is_told_to_use_async_with() -> None:
    with pytest.raises(aj.errors.NoRuntime, match=r"async with runtime.*lifespan\(runtime\)"):
        await plain.dispatch(1)
