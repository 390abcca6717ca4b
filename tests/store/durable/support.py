"""Helpers that act as a durable handler and its senders would."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from actorjobs._model.claims import Claim
from actorjobs._model.durable import Entry, RunKey, Wait, WaitResult
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import Suspension
from actorjobs._model.run import Outcome, Run
from actorjobs._store.durable.inbox import Delivery, Message
from actorjobs._store.store import Store
from tests.store.conformance.support import end, run_id

HOUR = 3600


def build_message(recipient: str | RunKey, name: str = "m", value: int = 1, **fields: Any) -> Message:
    return Message(
        id=run_id(), recipient=recipient, name=name, value=Encoded(str(value)), **{"expires_in": 60} | fields
    )


async def send(store: Store, recipient: str | RunKey, name: str = "m", value: int = 1, **fields: Any) -> Delivery:
    [delivery] = await store.inbox.send([build_message(recipient, name, value, **fields)])
    assert isinstance(delivery, Delivery)
    return delivery


async def read_inbox(store: Store, run_id: str) -> list[tuple[object, str]]:
    return [(message.value, message.state) for message in await store.inbox.list_for_run(run_id)]


def build_wait(
    name: str = "wait",
    *,
    messages: Sequence[str] = (),
    runs: Sequence[str] = (),
    is_new: bool = True,
    is_due: bool = False,
    is_cancelable: bool = True,
    **fields: Any,
) -> Wait:
    return Wait(Entry(name, "wait", **fields), tuple(messages), tuple(runs), is_new, is_due, is_cancelable)


async def wait_for(store: Store, claim: Claim, name: str = "wait", **options: Any) -> Entry:
    [result] = await store.journal.wait([(claim.fence, build_wait(name, **options))])
    assert isinstance(result, WaitResult)
    return result.entry


async def save(store: Store, claim: Claim, *entries: Entry) -> None:
    assert all(await store.journal.save([(claim.fence, entry) for entry in entries]))


async def read_states(store: Store, run_id: str) -> dict[str, str]:
    [records] = await store.journal.list_for_runs([run_id])
    return {record.name: record.state for record in records}


async def suspend(store: Store, claim: Claim, *awaits: str, **fields: Any) -> Run:
    """Suspend a run for an hour, and return it."""
    suspension = Suspension(awaits=awaits, **fields)
    return await end(store, claim, Outcome.SUSPENDED, delay=HOUR, suspension=suspension)


async def write(store: Store, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a function that takes the store's context and a connection, in a transaction."""
    context = store.journal._context
    return await context.database.write(lambda connection: function(context, connection, *args, **kwargs))
