"""The payload of a job's `on_failure` callback."""

# `Failure` reads the private members of contexts, as a run's handle does.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from functools import partial
from typing import Any, TypeVar, overload

from pydantic import BaseModel

from actorjobs._codec.encryption import missing_key_error
from actorjobs._jobs.dispatch.request import ArgsDispatchable, JobClass
from actorjobs._jobs.dispatch.routing import find_dispatcher
from actorjobs._jobs.handler.context import current_context
from actorjobs._jobs.payloads import ParametersPayload
from actorjobs._model.run import RAW_VERSION, Run, get_payload
from actorjobs._support.framework_hooks import find_definition
from actorjobs.errors import InvalidOption, describe

P = TypeVar("P", bound=BaseModel)


class Failure(BaseModel, frozen=True):
    """A reference to a dead-lettered run, which is the payload of an `on_failure` job.

    The methods read the run's current record, so they reflect an operator's retry or
    deletion. See `docs/jobs/on-failure.md`.

    Attributes:
        run_id: The ID of the dead-lettered run.
        job: The name of its job.

    Example:
        ```python
        @aj.job("exports:failed")
        async def export_failed(failure: aj.Failure) -> None:
            request = await failure.payload(export)
            error = (await failure.run()).errors[-1]


        @aj.job("exports:build", on_failure=export_failed)
        async def export(request: ExportRequest) -> None: ...
        ```
    """

    run_id: str
    job: str

    async def run(self) -> Run:
        """Fetch the failed run.

        Returns:
            The run, including its `errors`, `reason`, and `meta`.

        Raises:
            RunNotFound: The run has been deleted.
        """
        return await find_dispatcher(self.job).runs.get(self.run_id)

    def run_sync(self) -> Run:
        """Fetch the failed run from a `def` handler. See `run`."""
        return current_context()._on_loop(self.run)

    @overload
    async def payload(self, job: ArgsDispatchable[..., Any]) -> dict[str, Any]: ...
    @overload
    async def payload(self, job: JobClass[P, Any]) -> P: ...
    async def payload(self, job: Any) -> Any:
        """Fetch the failed run's payload, validated and upcast as for its handler.

        Args:
            job: The job that failed. Another job with the same payload type and
                version works too.

        Returns:
            The payload model or, for a handler with plain parameters, the arguments by name.
            For a Django task, a dictionary with its `args` and `kwargs`.

        Raises:
            InvalidOption: `job` is not a job, or is another job with another version.
            PayloadInvalid: The payload is invalid, which may be why the run failed.
            EncryptionKeyMissing: The key that encrypted the run is not configured.
            RunNotFound: The run has been deleted.
        """  # noqa: DOC501
        definition = find_definition(job)
        if definition is None:
            raise InvalidOption(
                f"Expected the job {self.job!r}, got {describe(job)}. Pass the function or class itself."
            )
        run = await self.run()
        if definition.name != self.job and run.version not in (definition.version, RAW_VERSION):
            raise InvalidOption(  # The upcast of one job would corrupt the payload of another.
                f"Expected the job {self.job!r} to read version {run.version} of its payload, got {definition.name!r}. "
                "If several jobs share this callback, choose the job by failure.job."
            )
        if run.missing_key is not None:
            raise missing_key_error(run.missing_key)
        payload = definition.decode_payload(get_payload(run), version=run.version)
        if isinstance(definition.payload, ParametersPayload):  # The stored arguments may omit defaults.
            return definition.decode_payload(definition.payload.encode_fields(payload))
        return payload

    @overload
    def payload_sync(self, job: ArgsDispatchable[..., Any]) -> dict[str, Any]: ...
    @overload
    def payload_sync(self, job: JobClass[P, Any]) -> P: ...
    def payload_sync(self, job: Any) -> Any:
        """Fetch the failed run's payload from a `def` handler. See `payload`."""
        return current_context()._on_loop(partial(self.payload, job))
