"""Chains: runs that follow each other. Each step gets the result of the one before."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from actorjobs._codec import encode
from actorjobs._codec.lookalikes import field_types, find_misreading
from actorjobs._jobs.dispatch.request import ChainLink, RunHandle
from actorjobs._jobs.dispatch.routing import Dispatcher, find_dispatcher
from actorjobs._jobs.options.spec import check_options
from actorjobs._model.run import After, Envelope, new_id
from actorjobs._model.transaction import Transaction
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from actorjobs._jobs.dispatch.routing import AcceptMany

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)


class Chain(Generic[R_co]):
    """Steps that were not dispatched yet."""

    def __init__(self, steps: Sequence[ChainLink[Any]]) -> None:
        if not steps or not all(isinstance(step, ChainLink) for step in steps):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise InvalidOption("a chain has steps, as in chain(fetch.step(url), resize.step(width=800))")
        first, self._last = steps[0], steps[-1]
        if first.input_fields is not None:  # then no step before gives the rest
            first.signature.payload.codec.decode(encode(first.request.envelope.payload))
        self._envelopes = [first.request.envelope]
        ids = {self._envelopes[0].id}
        for previous, step in pairwise(steps):
            _check_input(previous, step)
            envelope = step.request.envelope
            if envelope.delay is not None or envelope.run_at is not None:
                raise InvalidOption("a step starts when the one before has succeeded: leave out delay= and run_at=")
            after = (*envelope.after, After(id=self._envelopes[-1].id, input_fields=step.input_fields))
            key = self._envelopes[0].idempotency_key
            if key is not None and envelope.idempotency_key is None and envelope.unique is None:
                # The chain as a whole is dispatched once.
                envelope = envelope.model_copy(update={"idempotency_key": f"{key}/{len(self._envelopes) + 1}"[-255:]})
            run_id = new_id() if envelope.id in ids else envelope.id  # the same step twice is two runs
            ids.add(run_id)
            self._envelopes.append(envelope.model_copy(update={"id": run_id, "after": after}))
        if any(step.request.tx is not None for step in steps):
            raise InvalidOption("a chain is dispatched as a whole: chain(...).dispatch(tx=session)")

    async def dispatch(self, *, tx: Transaction | None = None) -> RunHandle[R_co]:
        """Create all runs in one transaction. Returns the handle of the last one, whose result is that of the chain."""
        transaction = check_options({"tx": tx}).get("tx")
        dispatcher = find_dispatcher(self._envelopes[0].job)
        answers = await dispatcher.accept_many(self._envelopes, tx=transaction)
        return self._last.request.build_handle(answers[-1], dispatcher)

    async def dispatch_in(
        self, inside: Callable[[Envelope], Envelope], dispatcher: Dispatcher, accept_many: AcceptMany
    ) -> RunHandle[R_co]:
        """`dispatch` to a batch, which accepts the runs. `inside` makes them a part of it."""
        answers = await accept_many([inside(one) for one in self._envelopes])
        return self._last.request.build_handle(answers[-1], dispatcher)


def _check_input(previous: ChainLink[Any], step: ChainLink[Any]) -> None:
    """Reject a step that would read a record in the previous result as another class."""
    for written, read in _input_types(previous.signature.result.annotation, step):
        if misreading := find_misreading(written, read):
            raise InvalidOption(
                f"{step.signature.name} cannot take the result of {previous.signature.name}: {misreading}. "
                "Declare its exact class, or give the members of the union a discriminator field."
            )


def _input_types(result: Any, step: ChainLink[Any]) -> Iterator[tuple[Any, Any]]:
    """Yield the written and the read type of each value that the step takes from the result."""
    payload = step.signature.payload
    if step.input_fields == ():
        yield result, payload.codec.annotation
    elif isinstance(step.input_fields, tuple):
        for position, marked_name in enumerate(step.input_fields):
            if name := marked_name.removeprefix("*"):
                whole = [result] if position == 0 else []
                for written in field_types(result, name) or whole:
                    yield written, payload.partial.annotation(name)


def chain(*steps: *tuple[*tuple[ChainLink[Any], ...], ChainLink[R]]) -> Chain[R]:
    """Runs that follow each other: `await chain(fetch.step(url), resize.step(width=800)).dispatch()`.

    Each starts when the one before has succeeded. What you do not give to a step, it takes from the result of the step
    before: from an object the fields with the same names, any other value becomes the first field that is missing.
    """
    return Chain(steps)
