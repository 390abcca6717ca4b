"""Dispatch on behalf of an operator, with an entry in the audit log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from actorjobs._jobs import RunHandle
from actorjobs._jobs.options.unique import may_replace
from actorjobs._model.run import Envelope
from actorjobs._runtime.runtime import Runtime
from actorjobs.errors import DuplicateRun, IdempotencyConflict


async def dispatch_with_audit(runtime: Runtime, envelopes: Sequence[Envelope]) -> Sequence[RunHandle[Any]]:
    """Dispatch runs of one job and tenant for the dashboard, its API or the command line. Dispatches by code get no
    entry, and do not come this way."""
    is_one = len(envelopes) == 1
    job = envelopes[0].job
    tenant = envelopes[0].tenant
    # A conflict or a match shows whether a payload equals that of an existing run, so it can test a guess at a secret.
    # `begins` raises if the entry cannot be written, which withholds the result.
    try:
        handles = [await runtime.dispatch(envelopes[0])] if is_one else await runtime.dispatch_many(envelopes)
    except (IdempotencyConflict, DuplicateRun) as error:
        await runtime.audit.record_start("dispatch conflict", f"run {error.run_id} of {job}", tenant=tenant)
        raise
    if new := [handle.id for handle in handles if not handle.existing or may_replace(envelopes[0])]:
        which = f"run {new[0]}" if len(new) == 1 else f"runs {new[0]} to {new[-1]}"
        await runtime.audit.record_done("dispatch", f"{which} of {job}", runs=len(new), tenant=tenant)
    elif is_one:
        await runtime.audit.record_start("dispatch duplicate", f"run {handles[0].id} of {job}", tenant=tenant)
    return handles
