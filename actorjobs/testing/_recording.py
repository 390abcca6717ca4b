"""The dispatcher that records dispatches for assertions."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from difflib import ndiff
from typing import Any

from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.definition import definition_adapters
from actorjobs._model.run import (
    Accepted,
    Envelope,
)
from actorjobs._model.transaction import Transaction
from actorjobs._support.text import plural
from actorjobs._support.validation import normalize_tenant
from actorjobs.errors import (
    InvalidOption,
)
from actorjobs.testing._dispatcher import BaseDispatcher


@dataclass(frozen=True, slots=True, kw_only=True)
class Dispatched:
    """A dispatch captured by `RecordingDispatcher`.

    Attributes:
        job: The job name.
        payload: The payload, as a JSON value.
        queue: The queue name.
        envelope: The full envelope, including the dispatch options.
    """

    job: str
    payload: Any
    queue: str
    envelope: Envelope


class RecordingDispatcher(BaseDispatcher):
    """A dispatcher that records dispatches without performing them.

    It behaves like a runtime without workers, so a duplicate is not recorded. In
    pytest, the `recorded_jobs` fixture provides an active instance.

    Attributes:
        dispatches: The recorded dispatches, in order. A dispatch is removed if its
            transaction rolls back.

    Example:
        ```python
        with RecordingDispatcher() as recorded:
            await sign_up("ann@example.org")
        recorded.assert_dispatched(send_welcome, times=1)
        ```
    """

    def __init__(self) -> None:
        super().__init__()
        self.dispatches: list[Dispatched] = []

    def _add(self, envelopes: Sequence[Envelope], tx: Transaction | None) -> Sequence[Accepted]:
        results = super()._add(envelopes, tx)
        self._runs.unblock()
        self.dispatches += (
            Dispatched(job=envelope.job, payload=envelope.payload, queue=envelope.queue, envelope=envelope)
            for envelope, result in zip(envelopes, results, strict=True)
            if not result.existing
        )
        return results

    def _discard(self, run_ids: Sequence[str]) -> None:
        super()._discard(run_ids)
        self.dispatches[:] = [dispatch for dispatch in self.dispatches if dispatch.envelope.id not in run_ids]

    def of(self, job: Any) -> Sequence[Dispatched]:
        """Return the recorded dispatches of one job.

        Args:
            job: The job or its name.

        Returns:
            The job's dispatches, in order.

        Raises:
            InvalidOption: `job` is not a job or a string.
        """
        name = job if isinstance(job, str) else _job_name(job)
        return [dispatched for dispatched in self.dispatches if dispatched.job == name]

    def assert_dispatched(
        self, job: Any, payload: Any = None, *, times: int | None = None, **options: Any
    ) -> Dispatched:
        """Assert that a job was dispatched.

        Args:
            job: The job or its name.
            payload: The expected payload, as a Pydantic model or a JSON value. By
                default, any payload matches.
            times: The exact number of matching dispatches. By default, at least one is
                required.
            **options: Expected values of `Envelope` fields, such as `queue` or `delay`.
                A `timedelta` is compared as seconds, and a `tenant` as a string.

        Returns:
            The first matching dispatch, or a placeholder if `times` is 0.

        Raises:
            AssertionError: The number of matching dispatches is wrong. If none match,
                the message includes a diff against the job's last dispatch.
        """
        if options.get("tenant") is not None:
            options["tenant"] = normalize_tenant(options["tenant"])
        matches = [dispatch for dispatch in self.of(job) if _matches(dispatch.envelope, payload, options)]
        expected = f"{_job_name(job)!r}" + (f" with {payload!r}" if payload is not None else "")
        expected += f" and {options!r}" if options else ""
        if (times is not None and len(matches) != times) or (times is None and not matches):
            count = "at least once" if times is None else plural(times, "time")
            diff = _format_diff(self.of(job)[-1].envelope, payload, options) if not matches and self.of(job) else ""
            recorded = ", ".join(f"{dispatch.job} {dispatch.payload!r}" for dispatch in self.dispatches) or "none"
            raise AssertionError(
                f"Expected {expected} to be dispatched {count}, got {len(matches)}. "
                f"Recorded dispatches: {recorded}.{diff}"
            )
        return matches[0] if matches else Dispatched(job=_job_name(job), payload=None, queue="", envelope=_PLACEHOLDER)

    def assert_not_dispatched(self, job: Any) -> None:
        """Assert that a job was not dispatched.

        Args:
            job: The job or its name.

        Raises:
            AssertionError: The job was dispatched.
        """
        matches = self.of(job)
        if matches:
            first = matches[0].payload
            raise AssertionError(
                f"Expected {_job_name(job)!r} not to be dispatched, but it was dispatched "
                f"{plural(len(matches), 'time')}, first with {first!r}."
            )

    def assert_nothing_dispatched(self) -> None:
        """Assert that no job was dispatched.

        Raises:
            AssertionError: At least one dispatch was recorded.
        """
        if self.dispatches:
            raise AssertionError(
                f"Expected no dispatches, got: {', '.join(dispatch.job for dispatch in self.dispatches)}."
            )


_PLACEHOLDER = Envelope(job="none", queue="none")


def _job_name(job: Any) -> str:
    if type(job) in definition_adapters:
        return get_definition(job).name
    name = job if isinstance(job, str) else getattr(job, "name", None)
    if not isinstance(name, str):
        raise InvalidOption(f"Expected a job or a job name, got a value of type {type(job).__name__}.")
    return name


def _matches(envelope: Envelope, payload: Any, options: dict[str, Any]) -> bool:
    expected = _to_json(payload)
    return (expected is None or envelope.payload == expected) and all(
        getattr(envelope, name, None) == (value.total_seconds() if isinstance(value, timedelta) else value)
        for name, value in options.items()
    )


def _format_diff(envelope: Envelope, payload: Any, options: dict[str, Any]) -> str:
    """Return a line diff between the expected values and the envelope."""
    expected_fields = options if payload is None else {"payload": _to_json(payload), **options}
    actual_fields = {name: getattr(envelope, name, None) for name in expected_fields}
    expected, dispatched = (
        json.dumps(side, indent=2, default=str).splitlines() for side in (expected_fields, actual_fields)
    )
    lines = ndiff(expected, dispatched)
    return "\nThe job's last dispatch differs (- expected, + dispatched):\n" + "\n".join(lines)


def _to_json(payload: Any) -> Any:
    return payload.model_dump(mode="json") if hasattr(payload, "model_dump") else payload
