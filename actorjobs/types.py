"""Types that appear in public signatures, for use in annotations."""

from actorjobs._jobs.context import JobLogger
from actorjobs._jobs.declare.function import ArgsJob, ChunkDecorator, JobDecorator, PayloadJob
from actorjobs._jobs.declare.injection import Injector, Supply
from actorjobs._jobs.declare.schedule import DjangoTask
from actorjobs._jobs.dispatch.batch import Callbacks
from actorjobs._jobs.dispatch.request import ArgsDispatchable, ChainLink, Dispatchable, JobClass
from actorjobs._jobs.durable.context import BranchGroup, StepOptions, WaitSource
from actorjobs._jobs.durable.waits import Received
from actorjobs._jobs.middleware import DispatchMiddleware, Middleware, Observer
from actorjobs._jobs.options.isolation import Isolation
from actorjobs._jobs.options.limits import By, Limit
from actorjobs._jobs.options.spec import EnvelopeOptions, FailedKey, HasId, OnLeaseLoss, Upcast
from actorjobs._jobs.options.unique import OnConflict, While
from actorjobs._jobs.policy import Action
from actorjobs._model.journal import MessageState, RunKey, StepKind, StepState
from actorjobs._model.principal import Via
from actorjobs._model.retry import Backoff, ErrorTypes
from actorjobs._model.run import After, Frame
from actorjobs._model.timing import Misfire, Overlap
from actorjobs._model.tracestate import Relation
from actorjobs._model.transaction import Transaction
from actorjobs._runtime.app_context import AppFactory
from actorjobs._support.clock import Duration, Timer

__all__ = [
    "Action",
    "After",
    "AppFactory",
    "ArgsDispatchable",
    "ArgsJob",
    "Backoff",
    "BranchGroup",
    "By",
    "Callbacks",
    "ChainLink",
    "ChunkDecorator",
    "DispatchMiddleware",
    "Dispatchable",
    "DjangoTask",
    "Duration",
    "EnvelopeOptions",
    "ErrorTypes",
    "FailedKey",
    "Frame",
    "HasId",
    "Injector",
    "Isolation",
    "JobClass",
    "JobDecorator",
    "JobLogger",
    "Limit",
    "MessageState",
    "Middleware",
    "Misfire",
    "Observer",
    "OnConflict",
    "OnLeaseLoss",
    "Overlap",
    "PayloadJob",
    "Received",
    "Relation",
    "RunKey",
    "StepKind",
    "StepOptions",
    "StepState",
    "Supply",
    "Timer",
    "Transaction",
    "Upcast",
    "Via",
    "WaitSource",
    "While",
]
