"""Turn job messages into runs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any, get_args

from pydantic import ValidationError

from actorjobs import _codec as codec
from actorjobs._brokers.job_message import OPTIONS_HEADER, JobMessage
from actorjobs._codec.encryption import missing_key_error
from actorjobs._engine.dispatch import DispatchPipeline
from actorjobs._engine.services import Services
from actorjobs._jobs.definition import Definition, normalize_empty_payload
from actorjobs._jobs.dispatch.routing import ExternalPublisher, external_publisher, inherited_fields
from actorjobs._jobs.envelope_validation import validate_envelope
from actorjobs._jobs.middleware import DispatchNext
from actorjobs._jobs.options.queue import Queue
from actorjobs._jobs.options.spec import check_job_name, check_options, check_version
from actorjobs._jobs.options.unique import check_publishable
from actorjobs._jobs.policy import PolicyFailed
from actorjobs._jobs.tenant import tenant
from actorjobs._model import tracestate
from actorjobs._model.encoded import EncodedPayload
from actorjobs._model.payload_fingerprint import BodyFormat, digest_body
from actorjobs._model.run import RAW_VERSION, Accepted, Envelope, ReceivedEnvelope, Run, is_run_id, new_traceparent
from actorjobs._model.unset_fields import UnsetFields
from actorjobs._support.decoding import decode_text
from actorjobs._tasks import Canceled, guard_cancellation
from actorjobs.errors import (
    ActorJobsError,
    IdempotencyConflict,
    InvalidOption,
    PayloadInvalid,
    PolicyDenied,
    RunNotFound,
    StoreUnavailable,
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
        self._load_defaults = partial(services.look_up, services.store.jobs.load_defaults)
        self._pipeline = pipeline
        self._middleware = services.hooks.dispatch_middleware
        self._queues = queues

    async def record(self, queue: str, message: JobMessage) -> None:
        """Commit the message's run, unless it exists already.

        Any error other than those listed means that the message cannot become a run.

        Raises:
            StoreUnavailable: The database is unavailable, so the call should be retried.
            WorkerIncompatible: The message needs another release, and should be retried.
            EncryptionKeyMissing: The message needs a key, and should be retried.
            NoRuntime: The runtime is closing.
        """
        token = external_publisher.set(ExternalPublisher(message.user))
        try:
            with within_trace_of(message.text_headers):
                envelope = await self._build_envelope(queue, message)
                # Middleware could turn a refusal into another error, which would reject the message.
                await self._store.encryption.refresh([envelope.job])
                self._store.encryption.check(envelope.job)
                with tenant(envelope.tenant):
                    await self._dispatch_with_retries(envelope, message)
        finally:
            external_publisher.reset(token)

    async def _dispatch_with_retries(self, envelope: Envelope, message: JobMessage) -> None:
        for number in range(1, MAX_TRIES + 1):
            try:
                await self._dispatch(envelope, message)
            except Exception as error:
                if isinstance(error, ActorJobsError) and not isinstance(error, PolicyFailed | Canceled):
                    raise
                # Application code often fails because its own queries do. This call then raises too, and
                # the message waits instead of being rejected.
                await self._store.dispatches.probe()
                if number == MAX_TRIES:
                    raise
                await self._clock.sleep(RETRY_DELAY)
            else:
                return

    async def _dispatch(self, envelope: Envelope, message: JobMessage) -> None:
        """Try the dispatch once.

        Raises:
            StoreUnavailable: The store failed or had yet to respond, even if middleware
                raised another error as a result.
        """
        is_waiting_for_store = False

        async def store(outgoing: Envelope, call_next: DispatchNext) -> Accepted:
            nonlocal is_waiting_for_store
            is_waiting_for_store = True  # `call_next` includes the policy, which has a shorter timeout of its own.
            try:
                accepted = await self._check_run_id(outgoing, call_next)
                if accepted.existing:
                    await self._check_routing_key(outgoing, message, accepted.run_id)
            except Exception as error:
                is_waiting_for_store = isinstance(error, StoreUnavailable)
                raise
            is_waiting_for_store = False
            return accepted

        if self._middleware:  # The check goes last, so that it sees the envelope as it is stored.
            accepting = self._pipeline.process(envelope, middleware=[*self._middleware, store])
        else:
            accepting = store(envelope, self._pipeline.process)
        try:
            async with asyncio.timeout(RECORD_TIMEOUT):
                await guard_cancellation(accepting)
        except Exception as error:
            if is_waiting_for_store and not isinstance(error, StoreUnavailable | Canceled):
                await self._store.dispatches.probe()  # If the store is still failing, this error names the cause.
                raise StoreUnavailable("The store is unavailable, locked, or too slow to commit the run.") from error
            raise

    async def _check_run_id(self, envelope: Envelope, call_next: DispatchNext) -> Accepted:
        """Check that a message with the ID of an existing run is really a duplicate."""
        accepted = await call_next(envelope)
        if not accepted.existing or accepted.run_id != envelope.id:
            return accepted
        try:
            run, has_payload = await self._store.runs.compare_payload(envelope)
        except RunNotFound:
            raise StoreUnavailable(f"Run {envelope.id} was deleted while a message was compared with it.") from None
        if run.missing_key is not None:
            raise missing_key_error(run.missing_key)
        if run.tenant != envelope.tenant or run.job != envelope.job:
            raise InvalidOption(
                "The actorjobs-run-id header is the ID of a run of another job or tenant. Use a new ID."
            )
        if not has_payload:
            raise IdempotencyConflict(
                f"The actorjobs-run-id header is the ID of run {run.id}, which has a different payload. "
                "Use a new ID for new work.",
                run_id=run.id,
            )
        return accepted

    async def _check_routing_key(self, envelope: Envelope, message: JobMessage, run_id: str) -> None:
        """Check that an event with the ID of an existing run is the event that created it.

        A retry or dead-letter exchange can change the routing key, so a message's earlier
        keys count too. A message or a run without a routing key is not known to differ.

        Raises:
            IdempotencyConflict: The run was created by an event with another routing key.
        """
        if message.routing_key is None:
            return
        run = await self._find_run_with_same_id(envelope, run_id)
        if run is None or "routing_key" not in run.meta:
            return
        keys = map(_escape_nul, [message.routing_key, *message.earlier_routing_keys])
        if run.meta["routing_key"] not in (envelope.meta.get("routing_key"), *keys):  # Middleware may change `meta`.
            raise IdempotencyConflict(
                f"The message's ID is already used by run {run.id} of {run.job}, which has a different routing key. "
                "Give each event its own ID.",
                run_id=run.id,
            )

    async def _find_run_with_same_id(self, envelope: Envelope, run_id: str) -> Run | None:
        """Return the run with the message's ID, or `None` if the message matched `run_id` only as a unique job."""
        runs = await self._store.runs.get_existing([run_id])
        if not runs:
            raise StoreUnavailable(f"Run {run_id} was deleted while a message was compared with it.")
        while runs:
            [run] = runs
            has_same_key = run.idempotency_key is not None and run.idempotency_key == envelope.idempotency_key
            if has_same_key or run.id == envelope.id:
                return run
            if run.replay_of is None:
                break
            runs = await self._store.runs.get_existing([run.replay_of])  # A replay stands in for the key's holder.
        return None

    def _resolve_job(self, queue: str, message: JobMessage) -> str:
        subscriptions = self._registry.subscriptions
        job = message.resolve_job(partial(subscriptions.find_job, queue))
        if job not in self._registry.jobs and not message.is_from_producer:
            subscribed_queue = subscriptions.find_queue(job)
            if subscribed_queue is not None:
                raise InvalidOption(
                    f"Expected the name of a job, got {job!r}, which is in the routing_keys of a job on queue "
                    f"{subscribed_queue!r}. Send it to that queue, as the routing key or the type property."
                )
        return check_job_name(job)

    async def _build_envelope(self, queue: str, message: JobMessage) -> Envelope:
        message.check_headers()
        job = self._resolve_job(queue, message)
        # A run of an unknown job waits for a worker that has the job, as during a deploy.
        definition = self._registry.jobs.get(job)
        template = {"job": job} if definition is None else definition.template
        fields: dict[str, Any] = {"traceparent": new_traceparent(), **inherited_fields(), **template}
        message_fields = _read_fields(message)
        if "run_at" in message_fields:
            fields.pop("delay", None)  # It is the job's.
        fields |= message_fields
        _check_allowed(queue, self._queues[queue], job, fields.get("tenant"))
        producer_options = message.read_options()
        fields |= producer_options or {}
        relation = fields.pop("trace", None if definition is None else definition.declared.get("trace"))
        if relation in get_args(tracestate.Relation):
            fields["tracestate"] = tracestate.with_member(fields.get("tracestate"), tracestate.Member(relation))
        current_version = None if definition is None else definition.version
        is_raw = producer_options is None and message_fields.get("version") in (None, current_version)
        body = decode_text(message.body, "the message body", PayloadInvalid)
        sent = codec.parse(body or "{}", limit=codec.MAX_SIZE if definition is None else definition.max_size)
        fields["body_digest"] = _digest(sent, producer_options)
        record = None
        if isinstance(fields.get("unset_fields"), str):  # The payload may still lose an argument below.
            record = fields["unset_fields"] = UnsetFields.bind(fields["unset_fields"], codec.encode(sent))
        content, is_valid = _read_payload(definition, sent, record, fields.get("version", 1), is_raw=is_raw)
        if definition and not is_valid and any(map(fields.get, ("run_at", "delay", "expires_in", "unique"))):
            # A run that is valid in another release must not lose these options below.
            version = RAW_VERSION if is_raw else fields.get("version", 1)
            with suppress(PayloadInvalid):
                fitted, _ = await self._store.jobs.fit_arguments(
                    self._load_defaults, definition, version, EncodedPayload(codec.encode(sent), record)
                )
                content, is_valid = _read_payload(definition, fitted.value, record, version, is_raw=is_raw)
        if is_raw and (definition is None or not is_valid):
            fields["version"] = RAW_VERSION
        if not is_valid:
            # Make the run due now, so that its first attempt dead-letters it. Uniqueness
            # would fail on this payload, and `run_at` defers the limit keys to the claim.
            fields |= {"run_at": self._clock.now(), "delay": None, "expires_in": None, "unique": None}
        fields.update(content, queue=queue)
        try:
            envelope = ReceivedEnvelope(**fields)
        except ValidationError:
            raise InvalidOption(f"The {OPTIONS_HEADER} header has an option of the wrong type.") from None
        if producer_options is not None:
            validate_envelope(envelope, None)
        check_publishable(envelope)
        envelope.model_fields_set.discard("traceparent")  # See `with_inherited_trace`.
        return self._deduct_age(_add_routing_key(envelope, message.routing_key), message)

    def _deduct_age(self, envelope: Envelope, message: JobMessage) -> Envelope:
        """Make the delay and the expiry count from the time of publication, if known."""
        published_at = message.read_time("actorjobs-published-at")
        if published_at is None or envelope.run_at is not None:
            return envelope
        envelope = self._registry.with_defaults(envelope)
        age = max((self._clock.now() - published_at).total_seconds(), 0.0)
        remaining: dict[str, float] = {}
        if envelope.delay is not None:
            remaining["delay"] = max(envelope.delay - age, 0.0)
        if envelope.expires_in is not None:
            overdue = max(age - (envelope.delay or 0.0), 0.0)
            remaining["expires_in"] = max(envelope.expires_in - overdue, 0.0)
        return envelope.model_copy(update=remaining) if remaining else envelope


def _read_fields(message: JobMessage) -> dict[str, Any]:
    """Return the validated envelope fields that the properties and public headers set."""
    if not is_run_id(message.run_id):
        raise InvalidOption(
            "Expected the actorjobs-run-id header to be a lowercase UUID. Omit it to have one generated."
        )
    options: dict[str, Any] = {
        "tenant": message.read_text("tenant"),
        "delay": message.read_seconds("actorjobs-delay"),
        "run_at": message.read_time("actorjobs-run-at"),
        "expires_in": message.read_seconds("actorjobs-expires-in"),
        "idempotency_key": message.read_text("actorjobs-idempotency-key"),
        # Some clients, including aio-pika, send 0 if no priority is set.
        "priority": min(message.priority, MAX_PRIORITY) if message.priority else None,
    }
    if options["idempotency_key"] is None and message.message_id and message.message_id != message.run_id:
        options["idempotency_key"] = _to_key(message.message_id)
    if options["idempotency_key"] is not None and not message.is_from_producer:
        options["on_failed_key"] = "return"  # A redelivery must not restart a run that has failed in the meantime.
    fields = {**check_options(options), "id": message.run_id}
    if (version := message.read_integer("actorjobs-version")) is not None:
        fields["version"] = check_version(version, "the actorjobs-version header")
    return fields


def _add_routing_key(envelope: Envelope, routing_key: str | None) -> Envelope:
    """Add the routing key to `meta`."""
    if routing_key is None:
        return envelope
    meta = {**envelope.meta, "routing_key": _escape_nul(routing_key)}
    return envelope.model_copy(update=check_options({"meta": meta}))


def _escape_nul(text: str) -> str:
    """Escape any NUL character, which cannot be stored."""
    return text.replace("\0", r"\x00")


def _to_key(message_id: str) -> str:
    """Return the idempotency key for a message ID, which may be binary."""
    return (
        message_id if message_id.isprintable() and len(message_id) <= 255 else sha256(message_id.encode()).hexdigest()
    )


def _check_allowed(name: str, queue: Queue, job: str, tenant_name: str | None) -> None:
    """Raise `PolicyDenied` unless the queue accepts the job and the tenant."""
    if queue.external_jobs is not None and job not in queue.external_jobs:
        raise PolicyDenied(f"Queue {name!r} does not accept job {job!r} from publishers. Add the job to external_jobs.")
    if queue.external_tenants is not None and tenant_name not in queue.external_tenants:
        subject = "jobs without a tenant" if tenant_name is None else "this tenant"
        raise PolicyDenied(f"Queue {name!r} does not accept {subject} from publishers. See external_tenants.")


def _digest(payload: object, producer_options: Mapping[str, Any] | None) -> str:
    """Hash what was sent. Only a `Producer` sends defaults, so its format is marked."""
    arguments = (producer_options or {}).get("constructor_args") or None
    body_format = BodyFormat.RAW if producer_options is None else BodyFormat.PRODUCER
    return digest_body(body_format, [payload, arguments])


def _read_payload(
    definition: Definition | None, payload: Any, record: UnsetFields | None, version: int, *, is_raw: bool
) -> tuple[dict[str, Any], bool]:
    """Return the envelope's fields for the payload, and `False` if it is known to be invalid.

    A raw payload uses aliases and is converted. Any other is already in the stored form.

    Raises:
        PayloadInvalid: The payload cannot be stored.
    """
    if definition is None or version > definition.version:
        return {"payload": payload}, True
    if not is_raw:
        return {"payload": payload}, _is_valid(definition, payload, record, version)
    payload = payload or codec.decode(normalize_empty_payload(definition, codec.encode(payload), is_raw=True))
    try:
        encoded = definition.payload.encode(payload)
    except PayloadInvalid:
        if _is_valid(definition, payload, record, RAW_VERSION):  # It is valid, but cannot be stored unchanged.
            raise
        return {"payload": payload}, False
    return encoded.to_fields(), True


def _is_valid(definition: Definition, payload: object, record: UnsetFields | None, version: int) -> bool:
    try:
        definition.decode_payload(EncodedPayload(codec.encode(payload), record), version=version)
    except PayloadInvalid:
        return False
    return True
