"""Dispatch on behalf of an operator, with an entry in the audit log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from actorjobs._jobs import RunHandle
from actorjobs._jobs.options.unique import may_replace
from actorjobs._model.run import Envelope
from actorjobs._runtime.runtime import Runtime


async def dispatch_on_record(runtime: Runtime, envelopes: Sequence[Envelope]) -> Sequence[RunHandle[Any]]:
    """Dispatch runs of one job and tenant for the dashboard, its API or the command line. Dispatches by code get no
    entry, and do not come this way."""
    is_one = len(envelopes) == 1
    handles = [await runtime.dispatch(envelopes[0])] if is_one else await runtime.dispatch_many(envelopes)
    if new := [handle.id for handle in handles if not handle.existing or may_replace(envelopes[0])]:
        which = f"run {new[0]}" if len(new) == 1 else f"runs {new[0]} to {new[-1]}"
        await runtime.audit.done(
            "dispatch", f"{which} of {envelopes[0].job}", runs=len(new), tenant=envelopes[0].tenant
        )
    return handles
