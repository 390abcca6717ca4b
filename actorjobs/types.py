"""Records that the API returns, and other types that appear in public signatures."""

from actorjobs._jobs.declare.function import ArgsJob, ChunkDecorator, JobDecorator, PayloadJob
from actorjobs._jobs.declare.injection import Injector, Supply
from actorjobs._jobs.declare.schedule import DjangoTask
from actorjobs._jobs.dispatch.batch import Batch, Callbacks
from actorjobs._jobs.dispatch.chain import Chain
from actorjobs._jobs.dispatch.request import ArgsDispatchable, ChainLink, Dispatchable, JobClass
from actorjobs._jobs.durable.context import BranchGroup, StepOptions, WaitSource
from actorjobs._jobs.durable.waits import Received
from actorjobs._jobs.handler.context import JobLogger
from actorjobs._jobs.middleware import CallNext, DispatchMiddleware, DispatchNext, Middleware, Observer
from actorjobs._jobs.options.isolation import Isolation
from actorjobs._jobs.options.limits import By, Limit
from actorjobs._jobs.options.spec import EnvelopeOptions, FailedKey, HasId, JobOptions, OnLeaseLoss, Options, Upcast
from actorjobs._jobs.options.unique import OnConflict, While
from actorjobs._jobs.policy import Access, Action, Policy, Resource
from actorjobs._model.durable import MessageRecord, MessageState, RunKey, StepKind, StepRecord, StepState
from actorjobs._model.logs import LogLine
from actorjobs._model.principal import Via
from actorjobs._model.retry import Backoff, ErrorTypes
from actorjobs._model.run import (
    Accepted,
    After,
    Attempt,
    BatchInfo,
    BatchState,
    ErrorInfo,
    Frame,
    HistoryEntry,
    Observation,
    Outcome,
    Run,
)
from actorjobs._model.streams import StreamEntry
from actorjobs._model.timing import Misfire, Overlap
from actorjobs._model.tracestate import Relation
from actorjobs._model.transaction import Transaction
from actorjobs._runtime.app_context import AppFactory
from actorjobs._support.clock import Clock, Duration, Timer
from actorjobs._support.validation import Tenant

__all__ = [
    "Accepted",
    "Access",
    "Action",
    "After",
    "AppFactory",
    "ArgsDispatchable",
    "ArgsJob",
    "Attempt",
    "Backoff",
    "Batch",
    "BatchInfo",
    "BatchState",
    "BranchGroup",
    "By",
    "CallNext",
    "Callbacks",
    "Chain",
    "ChainLink",
    "ChunkDecorator",
    "Clock",
    "DispatchMiddleware",
    "DispatchNext",
    "Dispatchable",
    "DjangoTask",
    "Duration",
    "EnvelopeOptions",
    "ErrorInfo",
    "ErrorTypes",
    "FailedKey",
    "Frame",
    "HasId",
    "HistoryEntry",
    "Injector",
    "Isolation",
    "JobClass",
    "JobDecorator",
    "JobLogger",
    "JobOptions",
    "Limit",
    "LogLine",
    "MessageRecord",
    "MessageState",
    "Middleware",
    "Misfire",
    "Observation",
    "Observer",
    "OnConflict",
    "OnLeaseLoss",
    "Options",
    "Outcome",
    "Overlap",
    "PayloadJob",
    "Policy",
    "Received",
    "Relation",
    "Resource",
    "Run",
    "RunKey",
    "StepKind",
    "StepOptions",
    "StepRecord",
    "StepState",
    "StreamEntry",
    "Supply",
    "Tenant",
    "Timer",
    "Transaction",
    "Upcast",
    "Via",
    "WaitSource",
    "While",
]
