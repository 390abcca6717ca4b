"""Build the request that a task, its hooks and its errbacks receive."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any, Final

from actorjobs._jobs.handler.context import JobContext
from actorjobs._model.run import Run
from actorjobs.integrations.celery._transport.message import (
    REQUEST_HEADERS,
    build_reprs,
    extract_continuation,
    extract_reprs,
    read_json,
)

RETRY_KEY: Final = "celery_retry"
"""The checkpoint key for the arguments and request changes of a `self.retry()` call."""
DEAD_LETTERED_KEY: Final = "celery_dead_lettered_in"
"""The checkpoint key for the number of the last attempt that dead-lettered the run."""


def build_request(
    app: Any, task_name: str, run: JobContext[Any] | Run, args: Sequence[Any], kwargs: dict[str, Any]
) -> dict[str, Any]:
    """Return the request of a running attempt, or of a finished run's last attempt.

    `args` and `kwargs` are the producer's arguments, which a retry may have replaced.
    """
    checkpoint: Mapping[str, Any]
    if isinstance(run, Run):
        run_id = run.id
        checkpoint = run.checkpoint or {}
        earlier_failures = max(run.failures - 1, 0)
    else:
        run_id = run.run_id
        checkpoint = run.state
        earlier_failures = run.failures
    # Celery and tasks modify parts of a request, such as its chain and headers.
    metadata: Mapping[str, Any] = deepcopy(run.meta.get("celery") or {})
    headers: Mapping[str, Any] = metadata.get("headers") or {}
    route: Mapping[str, Any] = metadata.get("route") or {}
    task_id = metadata.get("id") or run_id
    request: dict[str, Any] = {
        **headers,  # Celery exposes these as attributes and as `headers`.
        **{name: metadata.get(name) for name in REQUEST_HEADERS},
        **extract_continuation(metadata),
        **extract_reprs(metadata),
        "id": task_id,
        "task": task_name,
        "args": list(args),  # Celery also passes a list to hooks.
        "kwargs": kwargs,
        "retries": metadata.get("retries") or 0,
        "root_id": metadata.get("root_id") or task_id,
        "replaced_task_nesting": metadata.get("replaced_task_nesting") or 0,
        "reply_to": metadata.get("reply_to"),
        "correlation_id": task_id,
        "hostname": socket.gethostname(),
        "delivery_info": {"exchange": "", "routing_key": run.queue, "priority": None, **route},
    }
    initial_retries = request["retries"]
    if RETRY_KEY in checkpoint:
        _apply_retry(request, checkpoint[RETRY_KEY])
    # Any other attempt since the dispatch or the last manual retry was lost or interrupted.
    retried = request["retries"] - initial_retries
    finished_attempts = checkpoint.get(DEAD_LETTERED_KEY, 0) + earlier_failures + retried
    request["delivery_info"]["redelivered"] = run.attempt > finished_attempts + 1
    return request | build_reprs(request["args"], request["kwargs"], app.amqp) | extract_reprs(request)


def _apply_retry(request: dict[str, Any], retry_state: str) -> None:
    args, kwargs, changed = read_json(retry_state)
    # The producer's texts describe only the original arguments.
    if args != request["args"]:
        request["argsrepr"] = None
    if kwargs != request["kwargs"]:
        request["kwargsrepr"] = None
    request.update(changed, args=args, kwargs=kwargs)
    request["parent_id"] = request["id"]  # In Celery, a task is the parent of its retry.
