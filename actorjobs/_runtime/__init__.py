"""The `Runtime` class and the session that connects its components."""

from actorjobs._admin.bulk import BulkResult
from actorjobs._admin.diagnostics.doctor import Finding
from actorjobs._admin.diagnostics.explain import Explanation
from actorjobs._admin.diagnostics.pending import IncompatibleRuns, PendingReport
from actorjobs._admin.queues import Queues
from actorjobs._admin.runs import Runs
from actorjobs._admin.tail import Change
from actorjobs._runtime.external.producer import Producer
from actorjobs._runtime.runtime import Runtime
from actorjobs._runtime.session import PoolsFailing

__all__ = [
    "BulkResult",
    "Change",
    "Explanation",
    "Finding",
    "IncompatibleRuns",
    "PendingReport",
    "PoolsFailing",
    "Producer",
    "Queues",
    "Runs",
    "Runtime",
]
