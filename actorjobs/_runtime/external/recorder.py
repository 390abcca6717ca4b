"""Turn job messages into runs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any, cast, get_args

from pydantic import ValidationError

from actorjobs import _codec as codec
from actorjobs._brokers.job_message import OPTIONS_HEADER, JobMessage
from actorjobs._engine.dispatch import DispatchPipeline
from actorjobs._engine.services import Services
from actorjobs._jobs import Definition, Queue
from actorjobs._jobs.dispatch.routing import ExternalPublisher, external_publisher, inherited_fields, tenant
from actorjobs._jobs.envelope_validation import validate_envelope
from actorjobs._jobs.options.defaults import apply_defaults
from actorjobs._jobs.options.spec import check_job_name, check_options, check_version
from actorjobs._jobs.policy import PolicyFailed
from actorjobs._model import tracestate
from actorjobs._model.run import RAW_VERSION, Envelope, is_run_id, new_id, new_traceparent
from actorjobs._tasks import Canceled, guard_cancellation
from actorjobs.errors import (
    ActorJobsError,
    IdempotencyConflict,
    InvalidOption,
    PayloadInvalid,
    PolicyDenied,
    RunNotFound,
)
from actorjobs.telemetry._tracing.propagation import within_trace_of

MAX_PRIORITY = 9
RECORD_TIMEOUT = 30.0
"""The time limit for middleware, the policy, and the commit, per try."""
MAX_TRIES = 3
"""The number of tries before an error in middleware or the policy rejects a message."""
RETRY_DELAY = 1.0


class JobRecorder:
    """The component that dispatches job messages on behalf of their publishers."""

    def __init__(self, services: Services, pipeline: DispatchPipeline, queues: Mapping[str, Queue]) -> None:
        self._registry = services.registry
        self._clock = services.clock
        self._store = services.store
        self._pipeline = pipeline
        self._queues = queues

    async def record(self, queue: str, message: JobMessage) -> None:
        """Commit the message's run, unless it exists already.

        Any error other than those listed means that the message cannot become a run.

        Raises:
            StoreUnavailable: The database is unavailable, so the call should be retried.
            NoRuntime: The runtime is closing.
        """
        token = external_publisher.set(ExternalPublisher(message.user))
        try:
            with within_trace_of(message.text_headers):
                envelope = self._build_envelope(queue, message)
                with tenant(envelope.tenant):
                    await self._dispatch_with_retries(envelope, message)
        finally:
            external_publisher.reset(token)

    async def _dispatch_with_retries(self, envelope: Envelope, message: JobMessage) -> None:
        for number in range(1, MAX_TRIES + 1):
            try:
                async with asyncio.timeout(RECORD_TIMEOUT):
                    await guard_cancellation(self._dispatch(envelope, message))
            except Exception as error:
                if isinstance(error, ActorJobsError) and not isinstance(error, PolicyFailed | Canceled):
                    raise
                # Application code often fails because the database is down. This call
                # then raises, and the message waits instead of being rejected.
                await self._store.now()
                if number == MAX_TRIES:
                    raise
                await self._clock.sleep(RETRY_DELAY)
            else:
                return

    async def _dispatch(self, envelope: Envelope, message: JobMessage) -> None:
        """Dispatch the envelope, and check that an existing run is really a duplicate."""
        try:
            accepted = await self._pipeline.accept(envelope)
        except IdempotencyConflict as conflict:
            if not await self._differs_only_in_defaults(conflict.run_id, envelope, message):
                raise
            return
        if accepted.existing and accepted.run_id == envelope.id:
            with suppress(RunNotFound):
                run = await self._store.runs.get(envelope.id)
                if (run.job, run.tenant) != (envelope.job, envelope.tenant):
                    raise InvalidOption("The run-id header is the ID of a run of another job or tenant. Use a new ID.")

    async def _differs_only_in_defaults(self, run_id: str, envelope: Envelope, message: JobMessage) -> bool:
        """Return `True` if the run has this payload, apart from generated defaults."""
        definition = self._registry.jobs.get(envelope.job)
        try:
            run = await self._store.runs.get(run_id)
        except RunNotFound:
            return False
        if definition is None or OPTIONS_HEADER in message.headers or envelope.version != definition.version:
            return False
        payload = codec.parse(message.body or b"{}")
        if run.version == RAW_VERSION:  # The first delivery preceded the job's deployment.
            return bool(run.payload == payload)
        return _matches(run.payload, envelope.payload, definition.encode_payload(payload))

    def _build_envelope(self, queue: str, message: JobMessage) -> Envelope:
        if not message.job:
            raise InvalidOption(
                "Expected the message's type property to name a job, got none. Set type to the job name."
            )
        job = check_job_name(message.job)
        # A run of an unknown job waits for a worker that has the job, as during a deploy.
        definition = self._registry.jobs.get(job)
        template = {"job": job} if definition is None else definition.template
        fields: dict[str, Any] = {"traceparent": new_traceparent(), **inherited_fields(), **template}
        message_fields = _read_fields(message)
        fields |= message_fields
        _check_allowed(queue, self._queues[queue], {job, fields["job"]}, fields.get("tenant"))
        producer_options = message.read_options()
        fields |= producer_options or {}
        relation = fields.pop("trace", None if definition is None else definition.declared.get("trace"))
        if relation in get_args(tracestate.Relation):
            fields["tracestate"] = tracestate.with_member(fields.get("tracestate"), tracestate.Member(relation))
        current_version = None if definition is None else definition.version
        is_raw = producer_options is None and message_fields.get("version") in (None, current_version)
        payload, is_valid = _read_payload(definition, message.body, fields.get("version", 1), is_raw=is_raw)
        if is_raw and (definition is None or not is_valid):
            fields["version"] = RAW_VERSION
        if definition is None and producer_options is None:
            fields["max_attempts"] = 1  # The job's retry policy is unknown, and may forbid retries.
        if not is_valid:
            # Make the run due now, so that its first attempt dead-letters it. Uniqueness
            # would fail on this payload, and `run_at` defers the limit keys to the claim.
            fields |= {"run_at": self._clock.now(), "delay": None, "expires_in": None, "unique": None}
        if producer_options is None and _replaces_duplicates(fields) and "idempotency-key" not in message.headers:
            # Such a job cannot have an idempotency key. With an ID that the consumer does
            # not expect, it acknowledges the message immediately instead of holding it.
            fields["idempotency_key"] = None
            fields["id"] = message.run_id if "run-id" in message.headers else new_id()
        fields.update(queue=queue, payload=payload)
        try:
            envelope = Envelope(**fields)
        except ValidationError:
            raise InvalidOption(f"The {OPTIONS_HEADER} header has an option of the wrong type.") from None
        if producer_options is not None:
            validate_envelope(envelope, None)
        envelope.model_fields_set.discard("traceparent")  # See `with_inherited_trace`.
        return self._deduct_age(envelope, message)

    def _deduct_age(self, envelope: Envelope, message: JobMessage) -> Envelope:
        """Make the delay and the expiry count from the time of publication, if known."""
        published_at = message.read_time("published-at")
        if published_at is None:
            return envelope
        if self._registry.defaults is not None:
            envelope = apply_defaults(self._registry.defaults, envelope)
        age = max((self._clock.now() - published_at).total_seconds(), 0.0)
        durations = {"delay": envelope.delay, "expires_in": envelope.expires_in}
        remaining = {name: max(seconds - age, 0.0) for name, seconds in durations.items() if seconds is not None}
        return envelope.model_copy(update=remaining) if remaining else envelope


def _read_fields(message: JobMessage) -> dict[str, Any]:
    """Return the validated envelope fields that the properties and public headers set."""
    if not is_run_id(message.run_id):
        raise InvalidOption("Expected the run-id header to be a lowercase UUID. Omit it to have one generated.")
    options: dict[str, Any] = {
        "tenant": message.read_text("tenant"),
        "delay": message.read_seconds("delay"),
        "run_at": message.read_time("run-at"),
        "expires_in": message.read_seconds("expires-in"),
        "idempotency_key": message.read_text("idempotency-key"),
        # Some clients, including aio-pika, send 0 if no priority is set.
        "priority": min(message.priority, MAX_PRIORITY) if message.priority else None,
    }
    if options["idempotency_key"] is None and message.message_id and message.message_id != message.run_id:
        options["idempotency_key"] = _to_key(message.message_id)
    if options["idempotency_key"] is not None and OPTIONS_HEADER not in message.headers:
        options["on_failed_key"] = "return"  # A redelivery must not restart a run that has failed in the meantime.
    fields = {**check_options(options), "id": message.run_id}
    if (version := message.read_integer("version")) is not None:
        fields["version"] = check_version(version, "the version header")
    return fields


def _to_key(message_id: str) -> str:
    """Return the idempotency key for a message ID, which may contain control characters."""
    return message_id if message_id.isprintable() else sha256(message_id.encode()).hexdigest()


def _check_allowed(name: str, queue: Queue, job_names: set[str], tenant_name: str | None) -> None:
    """Raise `PolicyDenied` unless the queue accepts the job and the tenant."""
    if queue.external_jobs is not None and job_names.isdisjoint(queue.external_jobs):
        raise PolicyDenied(
            f"Queue {name!r} does not accept job {min(job_names)!r} from publishers. Add the job to external_jobs."
        )
    if queue.external_tenants is not None and tenant_name not in queue.external_tenants:
        subject = "jobs without a tenant" if tenant_name is None else "this tenant"
        raise PolicyDenied(f"Queue {name!r} does not accept {subject} from publishers. See external_tenants.")


def _replaces_duplicates(fields: Mapping[str, Any]) -> bool:
    unique: Mapping[str, Any] = fields.get("unique") or {}
    return unique.get("on_conflict") == "replace"


def _read_payload(definition: Definition | None, body: bytes, version: int, *, is_raw: bool) -> tuple[Any, bool]:
    """Return the payload to store, and `False` if it is known to be invalid.

    A raw payload uses aliases and is converted. Any other is already in the stored form.

    Raises:
        PayloadInvalid: The body is not JSON that can be stored.
    """
    payload = codec.parse(body or b"{}", limit=codec.MAX_SIZE if definition is None else definition.max_size)
    if definition is None or version > definition.version:
        return payload, True
    try:
        if is_raw:
            return definition.encode_payload(payload), True
    except PayloadInvalid:
        if _is_valid(definition, payload, RAW_VERSION):  # It is valid, but cannot be stored unchanged.
            raise
        return payload, False
    return payload, _is_valid(definition, payload, version)


def _is_valid(definition: Definition, payload: object, version: int) -> bool:
    try:
        definition.decode_payload(codec.encode(payload), version=version)
    except PayloadInvalid:
        return False
    return True


def _matches(stored: object, first: object, second: object) -> bool:
    """Compare a stored value with two encodings of one payload, wherever those agree."""
    if first == second:
        return stored == first
    if isinstance(stored, list) and isinstance(first, list) and isinstance(second, list):
        lists = cast("tuple[list[object], ...]", (stored, first, second))
        return len(set(map(len, lists))) == 1 and all(map(_matches, *lists))
    if isinstance(stored, dict) and isinstance(first, dict) and isinstance(second, dict):
        objects = cast("tuple[dict[str, object], ...]", (stored, first, second))
        return all(_matches(*(value.get(key) for value in objects)) for key in {*objects[0], *objects[1]})
    return True
