"""Handle the optional parameters that another release has added without a new version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from actorjobs._codec import decode, encode
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.unique import digest_default
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload
from actorjobs._model.encoded import EncodedPayload
from actorjobs.errors import WorkerIncompatible


def merge_defaults(recorded: Mapping[str, str], job: Definition) -> dict[str, str]:
    """Add the digest of each default by "version:name". It is empty if releases disagree."""
    defaults = dict(recorded)
    for schema in (job.payload, job.constructor):
        for name, digest in schema.optional_parameters.items() if isinstance(schema, ParametersPayload) else ():
            key = f"{job.version}:{name}"
            defaults[key] = digest if defaults.get(key, digest) == digest else ""
    return defaults


def split_arguments(schema: ModelPayload | ParametersPayload | None, value: Any) -> tuple[Any, dict[str, Any]]:
    """Split a JSON value into the known and the unknown arguments. A model gets all of them."""
    if isinstance(schema, ModelPayload) or not isinstance(value, dict):
        return value, {}
    unknown = dict(cast("dict[str, Any]", value))
    known = {name: unknown.pop(name) for name in (schema.fields if schema else ()) if name in unknown}
    return known, unknown


class StoredArguments:
    """A run's payload and constructor arguments, split by whether this code has their parameters."""

    def __init__(self, job: Definition, version: int, payload: EncodedPayload, constructor_args: str | None) -> None:
        self._job = job
        self._version = version
        self._stored = payload, constructor_args
        self._payload, in_payload = split_arguments(job.payload, decode(payload.text))
        self._constructor_args, in_constructor = split_arguments(job.constructor, decode(constructor_args or "{}"))
        self.unknown = [*in_payload.items(), *in_constructor.items()]

    def fit(self, defaults: Mapping[str, str]) -> tuple[EncodedPayload, str | None]:
        """Return both without the arguments that only repeat `defaults`.

        Raises:
            PayloadInvalid: The known arguments are invalid.
            WorkerIncompatible: Another release's parameter has a value.
        """
        digests = {name: defaults.get(f"{self._job.version}:{name}") for name, _ in self.unknown}
        if None in digests.values():  # No release has this parameter, so validation must fail.
            return self._stored
        known = self._stored[0].with_text(encode(self._payload)), encode(self._constructor_args)
        for name, value in self.unknown:
            if digest_default(value) != digests[name]:
                self._job.decode_payload(*known, version=self._version)
                raise WorkerIncompatible(
                    f"The run has a value for {name!r}, but this release of {self._job.name} has no such parameter. "
                    "Deploy the release that has it, or cancel the run."
                )
        return known
