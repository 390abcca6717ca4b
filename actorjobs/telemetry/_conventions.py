"""The names on spans and metrics. Those of the semantic conventions are copied, because their package is unstable and
may rename them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

SCOPE: Final = "actorjobs"
"""The instrumentation scope of every span and metric."""

SCHEMA_URL: Final = "https://opentelemetry.io/schemas/1.44.0"

# --- semantic conventions: attributes --------------------------------------------------------------------------------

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

# --- semantic conventions: values and the event of an exception ------------------------------------------------------

CREATE: Final = "create"
SEND: Final = "send"
PROCESS: Final = "process"
RABBITMQ: Final = "rabbitmq"
EXCEPTION: Final = "exception"

# --- semantic conventions: metrics -----------------------------------------------------------------------------------

MESSAGING_CLIENT_CONSUMED_MESSAGES: Final = "messaging.client.consumed.messages"
MESSAGING_CLIENT_OPERATION_DURATION: Final = "messaging.client.operation.duration"
MESSAGING_CLIENT_SENT_MESSAGES: Final = "messaging.client.sent.messages"
MESSAGING_PROCESS_DURATION: Final = "messaging.process.duration"

# --- our own ---------------------------------------------------------------------------------------------------------

EMBEDDED: Final = "actorjobs"
"""`messaging.system` without a broker."""

JOB_NAME: Final = "actorjobs.job.name"
QUEUE_NAME: Final = "actorjobs.queue.name"
QUEUE_WAIT: Final = "actorjobs.queue.wait_s"
"""Seconds between a run being due and its claim."""
RUN_ID: Final = "actorjobs.run.id"
RUN_STATE: Final = "actorjobs.run.state"
"""The run's state after the attempt."""
RUN_EXISTING: Final = "actorjobs.run.existing"
"""True if the dispatch returned an existing run."""
PARENT_RUN_ID: Final = "actorjobs.parent_run.id"
REPLAY_OF: Final = "actorjobs.replay_of"
STEP: Final = "actorjobs.step"
ATTEMPT_NUMBER: Final = "actorjobs.attempt.number"
ATTEMPT_MAX: Final = "actorjobs.attempt.max"
ATTEMPT_OUTCOME: Final = "actorjobs.attempt.outcome"
RETRY_DELAY: Final = "actorjobs.retry.delay_s"
PRIORITY: Final = "actorjobs.priority"
"""Set if it is not the default."""
WORKER_ID: Final = "actorjobs.worker.id"
ACTOR_ID: Final = "actorjobs.actor.id"
TENANT_ID: Final = "actorjobs.tenant.id"
"""Only on spans, because there may be any number of tenants."""
PAYLOAD: Final = "actorjobs.payload."
"""The prefix of payload fields that are marked to be shown."""

LINK_TYPE: Final = "actorjobs.link.type"
LINK_CREATION: Final = "creation"
LINK_PREVIOUS_ATTEMPT: Final = "previous_attempt"
LINK_PARENT_RUN: Final = "parent_run"


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """Where runs go, in the terms of traces: the messaging system, its name for a queue, and its address."""

    system: str
    name: Callable[[str], str]
    host: str | None = None
    port: int | None = None
