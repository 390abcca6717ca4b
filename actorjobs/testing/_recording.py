"""The dispatcher that records dispatches for assertions."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from difflib import ndiff
from typing import Any, cast

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from actorjobs._codec.iterables import ConsumedIterator, materialize
from actorjobs._codec.sets import sort_sets
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.options.spec import DISPATCH_CHECKS
from actorjobs._jobs.options.unique import Unique
from actorjobs._jobs.payloads import ParametersPayload
from actorjobs._model.retry import Retry
from actorjobs._model.run import Accepted, Envelope
from actorjobs._model.transaction import Transaction
from actorjobs._support.framework_hooks import definition_adapters
from actorjobs._support.text import did_you_mean, plural
from actorjobs.errors import InvalidOption, PayloadInvalid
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
            payload: The expected payload, as a Pydantic model or a dict. It is
                serialized as in a dispatch. By default, any payload matches.
            times: The exact number of matching dispatches. By default, at least one is
                required.
            **options: Expected values of `Envelope` fields, such as `queue` or `delay`.
                They are converted as in a dispatch.

        Returns:
            The first matching dispatch, or a placeholder if `times` is 0.

        Raises:
            AssertionError: The number of matching dispatches is wrong. If none match,
                the message includes a diff against the job's last dispatch.
            InvalidOption: An option is not an attribute of `Envelope`.
        """
        options = {name: _convert_option(name, value) for name, value in options.items()}
        forms = [] if payload is None else _serialize(job, payload)
        matches = [dispatch for dispatch in self.of(job) if _matches(dispatch.envelope, forms, options)]
        expected = f"{_job_name(job)!r}" + (f" with {payload!r}" if payload is not None else "")
        expected += f" and {options!r}" if options else ""
        if (times is not None and len(matches) != times) or (times is None and not matches):
            count = "at least once" if times is None else plural(times, "time")
            diff = _format_diff(self.of(job)[-1].envelope, forms, options) if not matches and self.of(job) else ""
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


def _serialize(job: Any, payload: Any) -> list[Any]:
    """Return the payload as plain JSON and, if the job accepts it, as a dispatch stores it."""
    with suppress(ConsumedIterator):
        payload = materialize(payload)
    written = _to_json(payload)
    forms = [sort_sets(payload, written)]
    if written not in forms:  # A set that is passed for a list keeps its order.
        forms.append(written)
    # A job's name has no schema, and a payload with `mock.ANY` is not valid.
    with suppress(InvalidOption, PayloadInvalid):
        schema = (getattr(job, "_signature", None) or get_definition(job)).payload
        if isinstance(schema, ParametersPayload):
            if issubclass(payload.__class__, dict):
                forms.append(schema.partial.defaults(schema.fields) | forms[0])
            forms += (encoded.value for encoded in schema.bind_many([payload]))
        elif not isinstance(payload, BaseModel):
            forms.append(schema.encode(written).value)
    return forms


def _convert_option(name: str, value: Any) -> Any:
    if not hasattr(_PLACEHOLDER, name):
        raise InvalidOption(f"Expected a field of Envelope, got {name!r}.{did_you_mean(name, Envelope.model_fields)}")
    with suppress(KeyError, InvalidOption):  # The value may be in its stored form already, or `mock.ANY`.
        value = DISPATCH_CHECKS[name](value, name)
    return value.to_json() if isinstance(value, Retry) else value


def _read_options(envelope: Envelope, expected: dict[str, Any]) -> dict[str, Any]:
    actual = {name: getattr(envelope, name) for name in expected}
    if envelope.unique and isinstance(expected.get("unique"), Unique):
        actual["unique"] = Unique.from_json(envelope.unique)
    return actual


def _matches(envelope: Envelope, forms: list[Any], options: dict[str, Any]) -> bool:
    return (not forms or envelope.payload in forms) and _read_options(envelope, options) == options


def _format_diff(envelope: Envelope, forms: list[Any], options: dict[str, Any]) -> str:
    """Return a line diff between the expected values and the envelope."""
    expected_fields = {"payload": forms[-1], **options} if forms else options
    actual_fields = _read_options(envelope, expected_fields)
    expected, dispatched = (
        json.dumps(side, indent=2, default=str).splitlines() for side in (expected_fields, actual_fields)
    )
    lines = ndiff(expected, dispatched)
    return "\nThe job's last dispatch differs (- expected, + dispatched):\n" + "\n".join(lines)


def _to_json(value: Any) -> Any:
    """Convert a value to JSON, keeping matchers such as `mock.ANY`."""
    if isinstance(value, BaseModel):
        return value.model_dump(mode="json", by_alias=False, round_trip=True, warnings=False)
    with suppress(ValueError):
        return to_jsonable_python(value, by_alias=False, round_trip=True)
    if isinstance(value, dict):
        return {key: _to_json(item) for key, item in cast("dict[str, Any]", value).items()}
    return list(map(_to_json, cast("list[Any]", value))) if isinstance(value, list | tuple) else value
