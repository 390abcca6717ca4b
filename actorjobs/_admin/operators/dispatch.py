"""Dispatch on behalf of an operator, with an entry in the audit log."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Protocol

from actorjobs._admin.audit import AuditWriter
from actorjobs._admin.operators.entries import round_fractions
from actorjobs._admin.replays import Replay
from actorjobs._admin.runs import Runs
from actorjobs._engine.services import Services
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.request import Dispatchable, RunHandle
from actorjobs._jobs.options.unique import may_replace
from actorjobs._model.durable import RunKey
from actorjobs._model.payload_fingerprint import BodyFormat, digest_body
from actorjobs._model.run import Envelope, ReceivedEnvelope, Run
from actorjobs.errors import DuplicateRun, IdempotencyConflict, PayloadInvalid


class _Runtime(Protocol):
    async def dispatch(self, envelope: Envelope, /) -> RunHandle[Any]: ...

    async def dispatch_many(self, envelopes: Sequence[Envelope], /) -> Sequence[RunHandle[Any]]: ...


def with_request_digest(envelope: Envelope, sent: object) -> Envelope:
    """Make an identical request match its key, even if the model generates a default."""
    if envelope.idempotency_key is None:
        return envelope
    # Stored digests have fractions as floats, which also makes 10.5 and 10.50 the same request.
    digest = digest_body(BodyFormat.REQUEST, round_fractions(sent))
    return ReceivedEnvelope.model_construct(envelope.model_fields_set, **vars(envelope), body_digest=digest)


def build_envelope_by_name(definition: Definition, payload: Any) -> Envelope:
    """Build an envelope like `Runtime.envelope`, from a payload that has field names instead of aliases."""
    definition.constructor_args("{}")  # A run that lacks a required argument could only be dead-lettered.
    job = Dispatchable[Any, Any](definition)
    return job._envelope(job._build(definition.payload.encode(payload, by_name=True), {}))  # pyright: ignore[reportPrivateUsage]


class AuditedDispatcher:
    """A dispatcher of the runs and messages that an operator enters."""

    def __init__(self, services: Services, audit: AuditWriter, runs: Runs) -> None:
        self._services = services
        self._audit = audit
        self._runs = runs

    async def dispatch(self, runtime: _Runtime, envelopes: Sequence[Envelope]) -> Sequence[RunHandle[Any]]:
        """Dispatch runs of one job and tenant, and record the action in the audit log.

        Dispatches from application code are not audited.

        Raises:
            DuplicateRun: Another run holds the unique key.
            IdempotencyConflict: The idempotency key was used with a different payload.
        """
        is_single = len(envelopes) == 1
        job = envelopes[0].job
        tenant = envelopes[0].tenant
        # A conflict or a duplicate reveals whether the payload matches an existing run, so it could confirm a
        # guessed secret. Audit it first. If that fails, `record_start` raises and the caller learns nothing.
        try:
            handles = [await runtime.dispatch(envelopes[0])] if is_single else await runtime.dispatch_many(envelopes)
        except (IdempotencyConflict, DuplicateRun) as error:
            await self._audit.record_start("dispatch conflict", f"run {error.run_id} of {job}", tenant=tenant)
            raise
        run_ids = [handle.id for handle in handles if not handle.existing or may_replace(envelopes[0])]
        if run_ids:
            subject = f"run {run_ids[0]}" if len(run_ids) == 1 else f"runs {run_ids[0]} to {run_ids[-1]}"
            await self._audit.record_done("dispatch", f"{subject} of {job}", runs=len(run_ids), tenant=tenant)
        elif is_single:
            await self._audit.record_start("dispatch duplicate", f"run {handles[0].id} of {job}", tenant=tenant)
        return handles

    async def replay_edited(self, run: Run, read_payload: Callable[[], Any], **options: Any) -> Replay:
        """Replay a run with an edited payload and the options of `Runs.replay`."""
        try:
            return await self._runs._replays.apply_to_one(run.id, payload=read_payload(), is_edit=True, **options)  # pyright: ignore[reportPrivateUsage]
        except PayloadInvalid:
            # An invalid payload is audited too, because the error can depend on the run's secrets.
            await self._audit.record_start("replay invalid", f"run {run.id} of {run.job}", tenant=run.tenant)
            raise

    async def send_by_key(self, recipient: RunKey, name: str, value: Any, key: str | None) -> str | None:
        """Send a message, and return the ID of the run that has the key, if there is one yet."""
        if jobs := self._services.registry.jobs:  # Without an application, the job's name cannot be checked.
            definition = jobs[recipient.job]
            recipient = replace(recipient, job=definition.name, queue=definition.queue)
        await self._runs.send(recipient, name, value, key=key)
        return await self._services.store.inbox.find_by_key(recipient)
