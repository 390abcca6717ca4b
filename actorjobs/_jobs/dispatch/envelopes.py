"""Many runs of one job with the same options."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import overload

from actorjobs import _codec as codec
from actorjobs._model.run import Envelope, in_trace


class Envelopes(Sequence[Envelope]):
    """Envelopes that differ only in their ids, payloads and traces. `shared` has all else.

    Each one is made when it is read, so that sending them all takes much less time than as many single ones."""

    __slots__ = ("own", "shared")

    def __init__(self, shared: Envelope, own: Sequence[tuple[str, str, str]]) -> None:
        """`own` has the id, the payload as JSON text and the `traceparent` of each run."""
        self.shared = shared
        self.own = own

    def __len__(self) -> int:
        return len(self.own)

    @overload
    def __getitem__(self, index: int) -> Envelope: ...

    @overload
    def __getitem__(self, index: slice) -> Envelopes: ...

    def __getitem__(self, index: int | slice) -> Envelope | Envelopes:
        if isinstance(index, slice):
            return Envelopes(self.shared, self.own[index])
        run_id, payload, traceparent = self.own[index]
        own = {"id": run_id, "payload": codec.decode(payload)}
        return in_trace(self.shared.model_copy(update=own), traceparent)


def map_envelopes(envelopes: Sequence[Envelope], change: Callable[[Envelope], Envelope]) -> Sequence[Envelope]:
    """All envelopes with a change that does not depend on what each run has for itself."""
    if isinstance(envelopes, Envelopes):
        return Envelopes(change(envelopes.shared), envelopes.own)
    return [change(envelope) for envelope in envelopes]


def outline(envelopes: Sequence[Envelope]) -> Sequence[Envelope]:
    """One envelope for each run, for code that reads only what all `Envelopes` share. It makes no copies."""
    return [envelopes.shared] * len(envelopes) if isinstance(envelopes, Envelopes) else envelopes
