"""`CeleryBridge`: what Celery producers publish becomes runs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Self

from celery import Celery
from kombu import Connection

from actorjobs._model.run import Accepted, Envelope
from actorjobs._runtime import Runtime
from actorjobs.errors import InvalidOption
from actorjobs.integrations.celery._plan import MessageRuns, plan_message
from actorjobs.integrations.celery._transport import consumer as intake
from actorjobs.integrations.celery._transport.consumer import BridgeConsumer, Message
from actorjobs.integrations.celery._transport.delayed import declare_delayed_delivery
from actorjobs.integrations.celery._transport.message import accepted_content
from actorjobs.telemetry._tracing.propagation import within_trace_of

logger = logging.getLogger("actorjobs.broker")


class CeleryBridge:
    """Makes a run of each message in these queues of Celery's, while it is open: `async with CeleryBridge(runtime,
    queues=["celery"], url="amqp://..."):`.

    A message is acknowledged when its run is committed. One that comes again makes no second run. What cannot become a
    run is moved to the queue `<queue>.refused`, and a header says why.
    """

    def __init__(
        self,
        runtime: Runtime,
        *,
        queues: Sequence[str],
        url: str | None = None,
        app: Celery | None = None,
        prefetch: int = 100,
    ) -> None:
        """`runtime` has to be open while the bridge is. `app` is the Celery application: its broker is used, with the
        options that are set there. `url` is the address of another one, or enough for a broker without options.
        `prefetch` is the number of messages of each queue that are dealt with at the same time. `InvalidOption` for a
        wrong address."""
        if isinstance(queues, str) or not queues:
            raise InvalidOption("queues= takes the names of Celery's queues, as in queues=['celery']")
        self._runtime = runtime
        self._names = queues
        self._app = app
        take = partial(accept_message, runtime, accept=accepted_content(app))
        self._queues = BridgeConsumer(connection_to(url, app), queues=queues, take=take, prefetch=prefetch)

    async def __aenter__(self) -> Self:
        if self._app is not None:
            await asyncio.to_thread(declare_delayed_delivery, self._app)
        await self._queues.open()
        names = ", ".join(self._names)
        logger.info("making runs of what Celery producers publish to %s, in %s", names, self._runtime.store.url)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._queues.close()


async def accept_message(runtime: Runtime, message: Message, *, accept: Collection[str]) -> str:
    """Make the runs of a message, unless it has come before. Returns the id of the run of its task."""
    texts = {name.lower(): value for name, value in message.headers.items() if isinstance(value, str)}
    delivery = message.delivery_info
    with within_trace_of(texts):
        # A guest returns messages all the time, and its store does not outlive it: each delivery is a new one.
        suffix = delivery["id"] if delivery["is_canary"] else ""
        accepted = await _accept(runtime, *plan_message(runtime, message, accept, suffix=suffix))
        if accepted.existing and not delivery.get("redelivered"):
            # Either the store's first answer was lost, or the application has sent an equal message.
            facts: Any = (await runtime.runs.get(accepted.run_id)).meta.get("celery", {})
            if facts.get("delivery") != delivery["id"]:
                accepted = await _accept(runtime, *plan_message(runtime, message, accept, suffix=delivery["id"]))
    return accepted.run_id


async def _accept(runtime: Runtime, plan: MessageRuns, key: str) -> Accepted:
    """Create all runs in one transaction, and return the answer for the first. A run with errbacks has a batch of its
    own, whose failure they wait for."""
    envelopes: list[Envelope] = []
    async with AsyncExitStack() as batches:
        for number, planned in enumerate(plan.runs):
            run = planned.run
            if planned.errbacks:
                # If an earlier delivery has made this batch, this goes on with it.
                own = runtime.batch("celery", key=f"celery:{key}:{number}", catch=planned.errbacks)
                run = run.model_copy(update={"batch": (await batches.enter_async_context(own)).id})
            envelopes.append(run)
        if len(envelopes) == 1:
            return await runtime.accept(envelopes[0])  # shares its commit with others
        return (await runtime.accept_many(envelopes))[0]


async def requeue_rejected(
    queues: Sequence[str], *, url: str | None = None, app: Celery | None = None
) -> dict[str, int]:
    """Move the messages that were refused back to these queues, for instance after the missing job was deployed.
    Returns the number of each queue."""
    return await asyncio.to_thread(intake.requeue_rejected, connection_to(url, app), queues)


def connection_to(url: str | None, app: Celery | None) -> Connection:
    """A connection that is not open yet. `InvalidOption` if nothing speaks to such an address."""
    if app is not None:
        return app.connection_for_read(url)
    try:
        connection = Connection(url or "")
        connection.transport  # noqa: B018  # it is imported now
    except (ImportError, KeyError, ValueError) as error:
        raise InvalidOption(f"the address of Celery's broker cannot be used: {error}") from None
    return connection
