"""Dispatch on behalf of an operator, with an entry in the audit log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from actorjobs._jobs.dispatch.request import RunHandle
from actorjobs._jobs.options.unique import may_replace
from actorjobs._model.run import Envelope
from actorjobs._runtime.runtime import Runtime, get_session
from actorjobs.errors import DuplicateRun, IdempotencyConflict


async def dispatch_with_audit(runtime: Runtime, envelopes: Sequence[Envelope]) -> Sequence[RunHandle[Any]]:
    """Dispatch runs of one job and tenant, and record the action in the audit log.

    The dashboard, the admin API, and the CLI use this function. Dispatches from
    application code are not audited.

    Returns:
        A handle for each run.

    Raises:
        DuplicateRun: Another run holds the unique key.
        IdempotencyConflict: The idempotency key was used with a different payload.
    """
    is_single = len(envelopes) == 1
    job = envelopes[0].job
    tenant = envelopes[0].tenant
    # A conflict or a duplicate reveals whether the payload matches an existing run, so it could confirm a guessed
    # secret. Audit it first. If that fails, `record_start` raises and the caller learns nothing.
    try:
        handles = [await runtime.dispatch(envelopes[0])] if is_single else await runtime.dispatch_many(envelopes)
    except (IdempotencyConflict, DuplicateRun) as error:
        await get_session(runtime).admin.audit_writer.record_start(
            "dispatch conflict", f"run {error.run_id} of {job}", tenant=tenant
        )
        raise
    run_ids = [handle.id for handle in handles if not handle.existing or may_replace(envelopes[0])]
    if run_ids:
        subject = f"run {run_ids[0]}" if len(run_ids) == 1 else f"runs {run_ids[0]} to {run_ids[-1]}"
        await get_session(runtime).admin.audit_writer.record_done(
            "dispatch", f"{subject} of {job}", runs=len(run_ids), tenant=tenant
        )
    elif is_single:
        await get_session(runtime).admin.audit_writer.record_start(
            "dispatch duplicate", f"run {handles[0].id} of {job}", tenant=tenant
        )
    return handles
