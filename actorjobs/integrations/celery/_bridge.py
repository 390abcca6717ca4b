"""Turn messages from Celery producers into runs."""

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
from actorjobs._runtime.runtime import Runtime
from actorjobs.errors import InvalidOption
from actorjobs.integrations.celery._plan import MessageRuns, plan_message
from actorjobs.integrations.celery._transport import consumer
from actorjobs.integrations.celery._transport.consumer import BridgeConsumer, Message
from actorjobs.integrations.celery._transport.delayed import declare_delayed_delivery
from actorjobs.integrations.celery._transport.message import accepted_content
from actorjobs.telemetry._tracing.propagation import within_trace_of

logger = logging.getLogger("actorjobs.broker")


class CeleryBridge:
    """An async context manager that turns Celery messages into runs.

    A message is acknowledged after its run is committed, and a redelivery does not
    create a second run. A message that cannot become a run moves to `<queue>.rejected`,
    with the reason in its `x-actorjobs-rejected` header.

    Entering the context raises `BrokerUnavailable` if the broker denies access. If the
    broker is down, the bridge keeps reconnecting.

    Example:
        ```python
        async with runtime, CeleryBridge(runtime, queues=["celery"], app=app):
            await stop.wait()
        ```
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
        """Configure the bridge without connecting.

        Args:
            runtime: The runtime that accepts the runs. It must stay open while the
                bridge is open.
            queues: The names of the Celery queues to consume.
            url: The broker URL. It overrides the URL of `app`.
            app: The Celery application that supplies the broker and its options.
            prefetch: The maximum number of messages in flight per queue.

        Raises:
            InvalidOption: `queues` is empty or a string, or `url` is invalid.
        """
        if isinstance(queues, str) or not queues:
            raise InvalidOption(
                f"queues must be a non-empty list of Celery queue names, such as ['celery'], got {queues!r}."
            )
        self._runtime = runtime
        self._names = queues
        self._app = app
        take = partial(_accept_message, runtime, accept=accepted_content(app))
        self._queues = BridgeConsumer(connection_to(url, app), queues=queues, take=take, prefetch=prefetch)

    async def __aenter__(self) -> Self:
        if self._app is not None:
            await asyncio.to_thread(declare_delayed_delivery, self._app)
        await self._queues.open()
        names = ", ".join(self._names)
        logger.info("Celery bridge started: queues=%s store=%s", names, self._runtime.store.url)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._queues.close()


async def _accept_message(runtime: Runtime, message: Message, *, accept: Collection[str]) -> None:
    """Create the runs for a message, at most once."""
    headers = {name.lower(): value for name, value in message.headers.items() if isinstance(value, str)}
    delivery = message.delivery_info
    with within_trace_of(headers):
        accepted = await _submit(runtime, *plan_message(runtime, message, accept))
        if accepted.existing and not delivery.get("redelivered"):
            # Either the store's first response was lost, or the application sent an
            # identical message.
            metadata: Any = (await runtime.runs.get(accepted.run_id)).meta.get("celery", {})
            if metadata.get("delivery") != delivery["id"]:
                await _submit(runtime, *plan_message(runtime, message, accept, suffix=delivery["id"]))


async def _submit(runtime: Runtime, plan: MessageRuns, key: str) -> Accepted:
    """Create all runs in one transaction and return the result for the first run."""
    # A run with errbacks is placed in its own batch. If that batch fails, it starts the
    # errbacks.
    envelopes: list[Envelope] = []
    async with AsyncExitStack() as batches:
        for number, planned in enumerate(plan.runs):
            run = planned.run
            if planned.errbacks:
                # If an earlier delivery created the batch, the key causes it to be
                # reused.
                batch = runtime.batch("celery", key=f"celery:{key}:{number}", catch=planned.errbacks)
                run = run.model_copy(update={"batch": (await batches.enter_async_context(batch)).id})
            envelopes.append(run)
        if len(envelopes) == 1:
            # This allows a group commit.
            return await runtime._submit(envelopes[0])  # pyright: ignore[reportPrivateUsage]
        return (await runtime._submit_many(envelopes))[0]  # pyright: ignore[reportPrivateUsage]


async def requeue_rejected(
    queues: Sequence[str], *, url: str | None = None, app: Celery | None = None
) -> dict[str, int]:
    """Move rejected messages back to their original queues.

    Call this after fixing the cause, for example by deploying a missing job.

    Args:
        queues: The names of the Celery queues, without the `.rejected` suffix.
        url: The broker URL. It overrides the URL of `app`.
        app: The Celery application that supplies the broker and its options.

    Returns:
        The number of messages moved, by queue name.

    Raises:
        InvalidOption: `url` is invalid.
    """
    return await asyncio.to_thread(consumer.requeue_rejected, connection_to(url, app), queues)


def connection_to(url: str | None, app: Celery | None) -> Connection:
    """Return an unopened broker connection.

    Raises:
        InvalidOption: No kombu transport supports the URL.
    """
    if app is not None:
        return app.connection_for_read(url)
    try:
        connection = Connection(url or "")
        connection.transport  # noqa: B018  # Accessing the property imports the transport.
    except (ImportError, KeyError, ValueError) as error:
        raise InvalidOption(f"Invalid Celery broker URL: {error}") from None
    return connection
