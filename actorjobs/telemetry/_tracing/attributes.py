"""Build the attributes of dispatch and attempt spans.

Payload fields are included only if they are marked for tracing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, TypeAlias, cast

from actorjobs import _codec as codec
from actorjobs._codec.redaction import Redactor
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.spec import DEFAULT_PRIORITY
from actorjobs._model.claims import Claim
from actorjobs._model.run import Envelope
from actorjobs.telemetry import _conventions as names
from actorjobs.telemetry._conventions import Destination

MAX_FIELD_BYTES: Final = 256
"""The maximum size of a payload field on a span."""
CACHE_SIZE: Final = 2048

Attributes: TypeAlias = dict[str, str | int | float | bool]


class AttributeBuilder:
    """A builder for span attributes that caches the attributes shared by a job."""

    def __init__(self, destination: Destination, get_definition: Callable[[str], Definition | None]) -> None:
        self._destination = destination
        self._get_definition = get_definition
        self.common = lru_cache(CACHE_SIZE)(self._common)
        self._traced = lru_cache(CACHE_SIZE)(self._find_traced)

    def dispatch(self, envelope: Envelope, operation: str) -> Attributes:
        """Return the attributes of a dispatch span."""
        attributes = self._of_run(envelope.job, envelope.queue, operation, envelope.id)
        if envelope.replay_of:
            attributes[names.REPLAY_OF] = envelope.replay_of
        traced = self._traced(envelope.job)
        if traced is not None:
            attributes |= _payload_attributes(traced, envelope.payload)
        return _add_optional_attributes(attributes, envelope.tenant, envelope.parent, envelope.priority)

    def batch(self, envelopes: Sequence[Envelope], *, is_bulk: bool) -> Attributes:
        """Return the attributes of a `send` span: the number of runs, and what all of them share.

        In bulk, this includes the optional attributes, because no `create` span has them.
        """
        routes = {(run.job, run.queue) for run in envelopes}
        shared = _intersect([self.common(job, queue, names.SEND) for job, queue in routes])
        if is_bulk:
            variants = {(run.tenant, run.parent, run.priority) for run in envelopes}
            shared |= _intersect([_add_optional_attributes({}, *variant) for variant in variants])
        return {**shared, names.MESSAGING_BATCH_MESSAGE_COUNT: len(envelopes)}

    def attempt(self, claim: Claim, actor: str | None) -> Attributes:
        """Return an attempt span's attributes. A lost attempt has no `actor`."""
        attributes = self._of_run(claim.job, claim.queue, names.PROCESS, claim.run_id)
        attributes[names.ATTEMPT_NUMBER] = claim.attempt
        attributes[names.ATTEMPT_MAX] = claim.max_attempts
        attributes[names.QUEUE_WAIT] = max(0.0, (claim.claimed_at - claim.available_at).total_seconds())
        attributes[names.WORKER_ID] = claim.owner
        if actor is not None:
            attributes[names.ACTOR_ID] = actor
        traced = self._traced(claim.job)
        if traced is not None:
            attributes |= _payload_attributes(traced, codec.decode(claim.payload.text))
        return _add_optional_attributes(attributes, claim.tenant, claim.parent, claim.priority)

    def package(self, job: str) -> str | None:
        """Return the top-level package or module of a job's handler, if it is known."""
        definition = self._get_definition(job)
        if definition is None or not definition.script:
            return None
        return definition.script.partition(":")[0].partition(".")[0]

    def _of_run(self, job: str, queue: str, operation: str, run_id: str) -> Attributes:
        attributes = self.common(job, queue, operation).copy()
        attributes[names.MESSAGING_MESSAGE_ID] = run_id
        attributes[names.RUN_ID] = run_id
        return attributes

    def _common(self, job: str, queue: str, operation: str) -> Attributes:
        """Return the attributes shared by all spans of a job, queue and operation."""
        destination_name = self._destination.name(queue)
        attributes: Attributes = {
            names.MESSAGING_SYSTEM: self._destination.system,
            names.MESSAGING_DESTINATION_NAME: destination_name,
            names.MESSAGING_OPERATION_NAME: operation,
            names.MESSAGING_OPERATION_TYPE: operation,
            names.JOB_NAME: job,
            names.QUEUE_NAME: queue,
        }
        if self._destination.system == names.RABBITMQ:
            attributes[names.MESSAGING_RABBITMQ_DESTINATION_ROUTING_KEY] = destination_name
        if self._destination.host is not None and self._destination.port is not None:
            attributes[names.SERVER_ADDRESS] = self._destination.host
            attributes[names.SERVER_PORT] = self._destination.port
        definition = self._get_definition(job) if operation == names.PROCESS else None
        if definition is not None and definition.script:
            attributes[names.CODE_FUNCTION_NAME] = definition.script.replace(":", ".")
        return attributes

    def _find_traced(self, job: str) -> Definition | None:
        """Return the job's definition if it marks any payload field for tracing."""
        definition = self._get_definition(job)
        return definition if definition is not None and definition.payload.traced else None


def _intersect(variants: Sequence[Attributes]) -> Attributes:
    return {key: value for key, value in variants[0].items() if all(other.get(key) == value for other in variants)}


def _add_optional_attributes(
    attributes: Attributes, tenant: str | None, parent: str | None, priority: int
) -> Attributes:
    """Add the attributes that most runs do not have."""
    if tenant:
        attributes[names.TENANT_ID] = tenant
    if parent:
        attributes[names.PARENT_RUN_ID] = parent
    if priority != DEFAULT_PRIORITY:
        attributes[names.PRIORITY] = priority
    return attributes


def _payload_attributes(definition: Definition, payload: Any) -> Attributes:
    """Return the traced payload fields as attributes, with secrets redacted."""
    fields = definition.payload.traced
    mapping = cast("Mapping[str, Any]", payload if isinstance(payload, dict) else {})
    values = Redactor(definition.hidden_fields, payload).content(
        {name: mapping[name] for name in fields if name in mapping}
    )
    return {
        f"{names.PAYLOAD}{name}": _to_attribute_value(values[name]) for name in fields if values.get(name) is not None
    }


def _to_attribute_value(value: Any) -> str | int | float | bool:
    if isinstance(value, bool | float) or (isinstance(value, int) and -(1 << 63) <= value < 1 << 63):
        return value
    return codec.clip(value if isinstance(value, str) else codec.encode(value), MAX_FIELD_BYTES)
