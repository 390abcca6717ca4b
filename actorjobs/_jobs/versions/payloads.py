"""Compare payloads that different releases have dispatched."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import orjson

from actorjobs._codec import decode, encode
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.unique import Unique, payload_digest, with_optional_fields
from actorjobs._jobs.payloads import ParametersPayload
from actorjobs._jobs.versions.links import upcast_fields
from actorjobs._jobs.versions.parameters import split_arguments
from actorjobs._model.run import RAW_VERSION, Envelope, Run
from actorjobs.errors import InvalidOption, PayloadInvalid


def decode_known(job: Definition, payload: Any, version: int) -> Any:
    """Decode a stored payload without any parameters that a newer release has added."""
    if version in (job.version, RAW_VERSION):
        payload, _ = split_arguments(job.payload, payload)
    return job.decode_payload(encode(payload), version=version)


def convert_payload(job: Definition, payload: Any, version: int) -> Any:
    """Return a stored payload as the current code would dispatch it.

    Raises:
        PayloadInvalid: The payload is invalid, or has a newer version.
    """
    schema = job.payload
    try:
        value = decode_known(job, payload, version)
        return schema.bind(**value)[0] if isinstance(schema, ParametersPayload) else schema.encode(value)
    except PayloadInvalid:
        raise
    except Exception as error:  # A validator can raise anything, and its message could expose the payload.
        raise PayloadInvalid(f"Validating the payload raised {type(error).__name__}.") from None


def normalize_arguments(job: Definition, run: Run | Envelope) -> bytes:
    """Return a value that is equal for runs whose handlers receive the same arguments.

    Raises:
        PayloadInvalid: The arguments are invalid, or have a newer version.
    """
    arguments = [convert_payload(job, run.payload, run.version), _convert_constructor_args(job, run)]
    return orjson.dumps(decode(encode(arguments)), option=orjson.OPT_SORT_KEYS)


def _convert_constructor_args(job: Definition, run: Run | Envelope) -> Any:
    arguments = job.constructor_args(encode(dict(run.constructor_args)))
    return arguments if job.constructor is None else job.constructor.bind(**arguments)[0]


def is_partial(envelope: Envelope) -> bool:
    """Return `True` if a dependency's result will complete the envelope's payload."""
    return any(after.input_fields is not None for after in envelope.after)


def has_same_arguments(job: Definition | None, run: Run | Envelope, envelope: Envelope) -> bool | None:
    """Return whether the envelope repeats the run, or `None` if this code cannot tell."""
    if job is None:
        return None
    try:
        if not is_partial(envelope):
            return normalize_arguments(job, run) == normalize_arguments(job, envelope)
        try:
            stored = convert_payload(job, run.payload, run.version)
        except PayloadInvalid:  # The run has not received its input yet.
            stored = upcast_fields(job, run.payload or {}, run.version)
        bound = upcast_fields(job, envelope.payload or {}, envelope.version)
    except PayloadInvalid:
        return None
    return (not bound or bound.items() <= stored.items()) and run.constructor_args == envelope.constructor_args


def compute_unique_digest(
    job: Definition | None, config: Mapping[str, Any], version: int, payload: Any, constructor_args: Mapping[str, Any]
) -> str:
    """Return a run's `payload_digest` in the job's current version, if that is possible.

    Raises:
        InvalidOption: The rule is invalid.
    """
    if job is not None and version <= job.version:
        current = with_optional_fields(config, job.payload.optional_fields)
        by = Unique.from_json(config).by or ()
        declared: Unique | None = job.declared.get("unique")
        try:
            converted = payload if version == job.version else convert_payload(job, payload, version)
            if (
                declared
                and job.version > 1
                and any(name.partition(".")[0] not in {*converted, *constructor_args} for name in by)
            ):
                current["by"] = declared.by  # The upcast has renamed a compared field.
            return payload_digest(current, job.version, converted, constructor_args)
        except (PayloadInvalid, InvalidOption):
            pass  # The run can still be compared with the runs of its own version.
    return payload_digest(config, version, payload, constructor_args)
