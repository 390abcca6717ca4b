"""Encode and decode the messages that start an attempt and report its result."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from actorjobs import _codec as codec
from actorjobs._engine.attempt import RunningAttempt
from actorjobs._imports import import_object
from actorjobs._isolation.bootstrap import exception_paths
from actorjobs._isolation.messages import Message, ProtocolError, from_json
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.handler.context import get_internals
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import AttemptResult, Pause, Suspension
from actorjobs._model.retry import Retry, override_retry
from actorjobs._model.run import Outcome


def encode_attempt_message(
    definition: Definition, attempt: RunningAttempt, *, jitter: float, trace: Mapping[str, str] | None
) -> Message:
    """Build the message with everything that a child needs for one attempt.

    `jitter` is the random number for the retry delay. `trace` is the parent context for
    the child's spans, or `None` if tracing is off.
    """
    claim, ctx = attempt.claim, attempt.ctx
    internals = get_internals(ctx)
    return {
        "kind": "run",
        "script": definition.script,
        # The child's definition lacks the runtime's defaults.
        "claim": replace(claim, timeout=definition.timeout_for(claim), followers=()),
        "traceparent": ctx.traceparent,
        "deadline": None if ctx.deadline is None else ctx.deadline.isoformat(),
        "retry": replace(definition.retry_for(claim), on=None, never=()).to_json(),
        "exception_paths": exception_paths(definition),
        "retrying_since": attempt.retrying_since.isoformat(),
        "deadline_start": attempt.deadline_start.isoformat(),
        "jitter": jitter,
        "keep_logs": None if internals.keep_logs is None else internals.keep_logs._asdict(),
        "trace": trace,
        "batch": None if ctx.batch is None else ctx.batch.id,
        "is_own_batch": ctx.batch is not None and ctx.batch._is_own,  # pyright: ignore[reportPrivateUsage]
    }


def decode_retry(message: Message, definition: Definition) -> Retry:
    """Return the run's retry policy.

    The numeric settings come from the worker. The exception classes come from the job
    or from the runtime's defaults.
    """
    paths: Mapping[str, Any] = message["exception_paths"]
    if paths:
        on = None if paths["on"] is None else tuple(map(import_object, paths["on"]))
        policy = Retry(on=on, never=tuple(map(import_object, paths["never"])))
    else:
        policy = definition.retry
    return override_retry(policy, message["retry"])


def encode_result_message(result: AttemptResult) -> Message:
    return {
        "kind": "result",
        "outcome": result.outcome.value,
        "delay": result.delay,
        "permanent": result.permanent,
        "error": None if result.error is None else codec.encode_error(result.error),
        "value": result.value and asdict(result.value),
        "counts": result.counts,
        "is_exhausted": result.is_exhausted,
        "is_transient": result.is_transient,
        "pause": None if result.pause is None else list(result.pause),
        "suspension": None if result.suspension is None else asdict(result.suspension),
        "members": [encode_result_message(member) for member in result.members if isinstance(member, AttemptResult)],
    }


def _decode_pause(name: object, seconds: float) -> Pause:
    if not isinstance(name, str) or not 0 <= seconds < math.inf:
        raise ValueError
    return Pause(name, seconds)


def decode_result_message(message: Message) -> AttemptResult:
    """Decode the result that a child sent.

    Raises:
        ProtocolError: The message is invalid.
    """
    try:
        outcome = Outcome(message["outcome"])
        delay = float(message["delay"])
        error = message["error"]
        value = None if message["value"] is None else from_json(Encoded, message["value"])
        permanent = message["permanent"] is True
        if outcome in (Outcome.RUNNING, Outcome.LOST):
            raise ValueError
        if not 0 <= delay < math.inf:
            raise ValueError
        return AttemptResult(
            outcome=outcome,
            delay=delay,
            permanent=permanent,
            error=None if error is None else codec.decode_error(error),
            value=value if outcome is Outcome.SUCCEEDED else None,
            counts=message["counts"] is True,
            is_exhausted=message["is_exhausted"] is True,
            is_transient=message["is_transient"] is True,
            pause=None if message["pause"] is None else _decode_pause(*message["pause"]),
            suspension=None if message["suspension"] is None else from_json(Suspension, message["suspension"]),
            members=tuple(map(decode_result_message, message["members"])),
        )
    except (KeyError, TypeError, ValueError):
        raise ProtocolError("Received an invalid message.") from None
