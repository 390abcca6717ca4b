"""The external service that handlers call."""

from __future__ import annotations

from typing import Any

import actorjobs as aj
from tests.simulation.features import LATENCY, SNOOZE
from tests.simulation.invariants import check_call
from tests.simulation.ledger import Call, Ledger


class Service:
    """A service that deduplicates by idempotency key, and writes every call to the ledger.

    A fault's target is an effect or the number of a request.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.is_slow = False
        self.outages: set[str | int] = set()
        self.busy: set[str | int] = set()
        """The targets whose next call makes its handler snooze."""
        self.crashes: set[str | int] = set()
        """The targets whose next call kills its worker."""
        self._starts: dict[tuple[str, int], Call] = {}
        self._keys: set[object] = set()

    def recover(self) -> None:
        self.is_slow = False
        self.outages, self.busy, self.crashes = set(), set(), set()

    async def call(self, effect: str, item: Any, ctx: aj.JobContext, key: object = None) -> None:
        call = self._begin(effect, item, ctx, key)
        try:
            if _take(self.crashes, call):
                self.ledger.doubt(call.host)
                await call.host.crash()
            if self.is_slow:
                await call.host.clock.sleep(LATENCY)
        finally:
            call.ended_at = call.host.clock.monotonic()
        _answer(call)

    def call_sync(self, effect: str, item: Any, ctx: aj.JobContext) -> None:
        call = self._begin(effect, item, ctx, None)
        call.ended_at = call.at
        _answer(call)

    def _begin(self, effect: str, item: Any, ctx: aj.JobContext, key: object) -> Call:
        ledger = self.ledger
        # Like a real provider, the service has one key space for all of its callers and operations.
        key = ctx.idempotency_key if key is None else (effect, key)
        call = Call(
            effect=effect,
            key=key,
            request=ledger.requests[item.number],
            cents=item.amount * item.cents_per_unit,
            job=ctx.job,
            queue=ctx.queue,
            tenant=aj.current_tenant(),
            run_id=ctx.run_id,
            attempt=ctx.attempt,
            host=ctx.app,
            at=ctx.app.clock.monotonic(),
            turn=ledger.turn,
            is_step=isinstance(ctx, aj.DurableContext),
            is_in_doubt=not ctx.app.is_healthy or ctx.app.has_overslept,
        )
        first = (aj.current_context().chunk or [ctx])[0]
        call.start = self._starts.setdefault((first.run_id, first.attempt), call)
        if key in self._keys:
            call.outcome = "duplicate"
        elif self.outages & {effect, item.number}:
            call.outcome = "failed"
        elif _take(self.busy, call):
            call.outcome = "busy"
        else:
            self._keys.add(key)
        ledger.trace.append(call)
        check_call(ledger, call)
        ledger.calls.append(call)
        call.request.calls.append(call)
        return call


def _take(targets: set[str | int], call: Call) -> bool:
    matches = targets & {call.effect, call.request.number}
    targets -= matches
    return bool(matches)


def _answer(call: Call) -> None:
    call.is_answered = True
    if call.outcome == "failed":
        raise ConnectionError(f"Cannot serve {call.request.email}")
    if call.outcome == "busy":
        raise aj.Snooze(SNOOZE)
