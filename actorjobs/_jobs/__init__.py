"""Job definitions, options, dispatching, and the handler context."""

from __future__ import annotations

from actorjobs._jobs.context import JobContext, current_context, running_context
from actorjobs._jobs.declare.classes import DurableJob, Job
from actorjobs._jobs.declare.discovery import find_definitions, get_definition
from actorjobs._jobs.declare.function import ArgsJob, PayloadJob, job
from actorjobs._jobs.declare.injection import inject
from actorjobs._jobs.declare.ref import JobRef
from actorjobs._jobs.declare.schedule import Schedule
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.batch import Batch
from actorjobs._jobs.dispatch.chain import Chain, chain
from actorjobs._jobs.dispatch.request import ArgsDispatchable, Dispatchable, RunHandle, build_request
from actorjobs._jobs.durable.context import DurableContext
from actorjobs._jobs.middleware import CallNext, DispatchNext
from actorjobs._jobs.options.chunk import Chunk
from actorjobs._jobs.options.defaults import JobDefaults
from actorjobs._jobs.options.isolation import Process
from actorjobs._jobs.options.limits import Breaker, Concurrency, Limit, Ordered, Rate, Rule, check_setting
from actorjobs._jobs.options.queue import Actor, Queue, check_concurrency
from actorjobs._jobs.options.spec import (
    DEFAULT_PRIORITY,
    EnvelopeOptions,
    JobOptions,
    Options,
    check_job_name,
    check_options,
    check_queue_name,
    check_text,
)
from actorjobs._jobs.options.unique import Unique, unique_digest
from actorjobs._jobs.partitions import Partitions, limit_key, parse_limit_keys
from actorjobs._jobs.payloads import Traced

__all__ = [
    "DEFAULT_PRIORITY",
    "Actor",
    "ArgsDispatchable",
    "ArgsJob",
    "Batch",
    "Breaker",
    "CallNext",
    "Chain",
    "Chunk",
    "Concurrency",
    "Definition",
    "DispatchNext",
    "Dispatchable",
    "DurableContext",
    "DurableJob",
    "EnvelopeOptions",
    "Job",
    "JobContext",
    "JobDefaults",
    "JobOptions",
    "JobRef",
    "Limit",
    "Options",
    "Ordered",
    "Partitions",
    "PayloadJob",
    "Process",
    "Queue",
    "Rate",
    "Rule",
    "RunHandle",
    "Schedule",
    "Traced",
    "Unique",
    "build_request",
    "chain",
    "check_concurrency",
    "check_job_name",
    "check_options",
    "check_queue_name",
    "check_setting",
    "check_text",
    "current_context",
    "find_definitions",
    "get_definition",
    "inject",
    "job",
    "limit_key",
    "parse_limit_keys",
    "running_context",
    "unique_digest",
]
