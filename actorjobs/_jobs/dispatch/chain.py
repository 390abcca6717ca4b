"""Chains, in which each run receives the result of the previous run."""

# A `ChainLink` is opaque to applications.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Generic, TypeVar

from actorjobs._codec import encode
from actorjobs._codec.lookalikes import field_types, find_misreading
from actorjobs._jobs.dispatch.request import ChainLink, RunHandle
from actorjobs._jobs.dispatch.routing import Dispatcher, find_dispatcher
from actorjobs._jobs.options.spec import check_options
from actorjobs._model.run import Accepted, After, new_id
from actorjobs._model.transaction import Transaction
from actorjobs.errors import InvalidOption

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)


class Chain(Generic[R_co]):
    """A sequence of runs that is ready to dispatch, as returned by `chain`."""

    def __init__(self, links: Sequence[ChainLink[Any]]) -> None:
        if not links or not all(isinstance(link, ChainLink) for link in links):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise InvalidOption(
                "A chain needs one or more links, as in chain(fetch.step(url), resize.step(width=800))."
            )
        first = links[0]
        self._last = links[-1]
        if first._input_fields is not None:  # The first link has no input, so its payload must be complete.
            first._signature.payload.codec.decode(encode(first._request.envelope.payload))
        self._envelopes = [first._request.envelope]
        ids = {self._envelopes[0].id}
        for previous, link in pairwise(links):
            _check_input(previous, link)
            envelope = link._request.envelope
            if envelope.delay is not None or envelope.run_at is not None:
                raise InvalidOption("A chain link starts when the previous link succeeds. Remove delay= and run_at=.")
            after = (*envelope.after, After(id=self._envelopes[-1].id, input_fields=link._input_fields))
            key = self._envelopes[0].idempotency_key
            if key is not None and envelope.idempotency_key is None:
                # Derive a key from the first link's key, so that the whole chain is idempotent.
                envelope = envelope.model_copy(update={"idempotency_key": f"{key}/{len(self._envelopes) + 1}"[-255:]})
            run_id = new_id() if envelope.id in ids else envelope.id  # A repeated link becomes a separate run.
            ids.add(run_id)
            self._envelopes.append(envelope.model_copy(update={"id": run_id, "after": after}))
        if any(link._request.tx is not None for link in links):
            raise InvalidOption("A chain link cannot have its own transaction. Use chain(...).dispatch(tx=session).")

    async def dispatch(self, *, tx: Transaction | None = None) -> RunHandle[R_co]:
        """Create all runs of the chain atomically.

        Args:
            tx: A session or connection to the store's database. The runs
                exist only if this transaction commits.

        Returns:
            The handle of the last run, whose result is the result of the chain. Its
            `progress` and `events` report the progress of the current job.

        Raises:
            InvalidOption: `tx` is not a transaction on the store's database.
            NoRuntime: No runtime is open.
            PolicyDenied: The policy rejected a run.
            StoreUnavailable: The database is unavailable.
        """
        transaction = check_options({"tx": tx}).get("tx")
        dispatcher = find_dispatcher(self._envelopes[0].job)
        accepted = await dispatcher._accept_many(self._envelopes, tx=transaction)
        return self._build_handle(accepted, dispatcher)

    def dispatch_sync(self, *, tx: Transaction | None = None) -> RunHandle[R_co]:
        """Create all runs of the chain atomically, from synchronous code.

        In all other respects, this behaves like `dispatch`.

        Args:
            tx: A synchronous session or connection to the store's database.

        Returns:
            The handle of the last run.
        """
        transaction = check_options({"tx": tx}).get("tx")
        dispatcher = find_dispatcher(self._envelopes[0].job)
        accepted = dispatcher._accept_many_sync(self._envelopes, transaction)
        return self._build_handle(accepted, dispatcher)

    def _build_handle(self, accepted: Sequence[Accepted], dispatcher: Dispatcher) -> RunHandle[R_co]:
        return self._last._request.build_handle(accepted[-1], dispatcher)


def _check_input(previous: ChainLink[Any], link: ChainLink[Any]) -> None:
    """Reject a link that would decode part of the previous result as another class."""
    for written, read in _input_types(previous._signature.result.annotation, link):
        if misreading := find_misreading(written, read):
            raise InvalidOption(
                f"{link._signature.name} cannot take the result of {previous._signature.name}: {misreading}. "
                "Declare its exact class, or give the members of the union a discriminator field."
            )


def _input_types(result: Any, link: ChainLink[Any]) -> Iterator[tuple[Any, Any]]:
    """Yield the source and target type of each value the link takes from the result."""
    payload = link._signature.payload
    if link._input_fields == ():
        yield result, payload.codec.annotation
    elif isinstance(link._input_fields, tuple):
        for position, marked_name in enumerate(link._input_fields):
            if name := marked_name.removeprefix("*"):
                fallback = [result] if position == 0 else []
                for written in field_types(result, name) or fallback:
                    yield written, payload.partial.annotations[name]


def chain(*links: *tuple[*tuple[ChainLink[Any], ...], ChainLink[R]]) -> Chain[R]:
    """Combine jobs into a chain, where each run waits for the previous run to succeed.

    A link takes any arguments that you omit from the previous link's result:

    - If the result is an object, its fields fill the missing fields of the same name.
    - Any other result fills the first missing field.
    - If the only missing required parameter is a `dict`, it receives the whole result.

    If a run is dead-lettered, the later runs stay blocked until it is retried or
    replayed. If the first link has an `idempotency_key`, the whole chain is dispatched
    only once. See docs/jobs/workflows.md.

    Args:
        *links: One or more links, each created with `job.step(...)`. To set options on
            a link, use `job.options(...).step(...)`.

    Returns:
        The chain. Nothing is stored until you call `dispatch` on it.

    Raises:
        InvalidOption: There are no links, a link sets `tx`, a link after the first sets
            `delay` or `run_at`, or a link would decode the previous result as another
            class.
        PayloadInvalid: The first link's payload is incomplete.

    Example:
        ```python
        run = await aj.chain(fetch.step(url), resize.step(width=800)).dispatch()
        thumbnail = await run.result(timeout=60)
        ```
    """
    return Chain(links)
