"""Attribute and metric names for spans and metrics.

The names from the OpenTelemetry semantic conventions are copied here, because their
package is unstable and may rename them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

SCOPE: Final = "actorjobs"
"""The instrumentation scope of every span and metric."""

SCHEMA_URL: Final = "https://opentelemetry.io/schemas/1.44.0"

# Semantic conventions: attributes

MESSAGING_BATCH_MESSAGE_COUNT: Final = "messaging.batch.message_count"
MESSAGING_DESTINATION_NAME: Final = "messaging.destination.name"
MESSAGING_MESSAGE_ID: Final = "messaging.message.id"
MESSAGING_OPERATION_NAME: Final = "messaging.operation.name"
MESSAGING_OPERATION_TYPE: Final = "messaging.operation.type"
MESSAGING_RABBITMQ_DESTINATION_ROUTING_KEY: Final = "messaging.rabbitmq.destination.routing_key"
MESSAGING_SYSTEM: Final = "messaging.system"
CODE_FUNCTION_NAME: Final = "code.function.name"
ERROR_TYPE: Final = "error.type"
EXCEPTION_MESSAGE: Final = "exception.message"
EXCEPTION_STACKTRACE: Final = "exception.stacktrace"
EXCEPTION_TYPE: Final = "exception.type"
SERVER_ADDRESS: Final = "server.address"
SERVER_PORT: Final = "server.port"
SERVICE_INSTANCE_ID: Final = "service.instance.id"
SERVICE_NAME: Final = "service.name"

# Semantic conventions: attribute values and the exception event

CREATE: Final = "create"
SEND: Final = "send"
RECEIVE: Final = "receive"
PROCESS: Final = "process"
RABBITMQ: Final = "rabbitmq"
EXCEPTION: Final = "exception"

# Semantic conventions: metrics

MESSAGING_CLIENT_CONSUMED_MESSAGES: Final = "messaging.client.consumed.messages"
MESSAGING_CLIENT_OPERATION_DURATION: Final = "messaging.client.operation.duration"
MESSAGING_CLIENT_SENT_MESSAGES: Final = "messaging.client.sent.messages"
MESSAGING_PROCESS_DURATION: Final = "messaging.process.duration"

# Names specific to actorjobs

EMBEDDED: Final = "actorjobs"
"""The value of `messaging.system` when there is no broker."""

JOB_NAME: Final = "actorjobs.job.name"
QUEUE_NAME: Final = "actorjobs.queue.name"
QUEUE_WAIT: Final = "actorjobs.queue.wait_s"
"""The seconds from when a run was due until it was claimed."""
RUN_ID: Final = "actorjobs.run.id"
RUN_STATE: Final = "actorjobs.run.state"
"""The run's state after the attempt."""
RUN_EXISTING: Final = "actorjobs.run.existing"
"""Whether the dispatch returned an existing run."""
PARENT_RUN_ID: Final = "actorjobs.parent_run.id"
REPLAY_OF: Final = "actorjobs.replay_of"
STEP: Final = "actorjobs.step"
ATTEMPT_NUMBER: Final = "actorjobs.attempt.number"
ATTEMPT_MAX: Final = "actorjobs.attempt.max"
ATTEMPT_OUTCOME: Final = "actorjobs.attempt.outcome"
RETRY_DELAY: Final = "actorjobs.retry.delay_s"
PRIORITY: Final = "actorjobs.priority"
"""The run's priority, omitted if it is the default."""
WORKER_ID: Final = "actorjobs.worker.id"
ACTOR_ID: Final = "actorjobs.actor.id"
TENANT_ID: Final = "actorjobs.tenant.id"
"""The run's tenant. To bound cardinality, metrics name only the `metric_tenants`."""
PAYLOAD: Final = "actorjobs.payload."
"""The attribute prefix for payload fields that are marked for tracing."""

LINK_TYPE: Final = "actorjobs.link.type"
LINK_CREATION: Final = "creation"
LINK_PREVIOUS_ATTEMPT: Final = "previous_attempt"
LINK_PARENT_RUN: Final = "parent_run"
LINK_CHUNK: Final = "chunk"
LINK_CHUNK_MEMBER: Final = "chunk_member"


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """The messaging system, its destination name for each queue, and its server."""

    system: str
    name: Callable[[str], str]
    host: str | None = None
    port: int | None = None
