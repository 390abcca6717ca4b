"""References to jobs that another service implements."""

from __future__ import annotations

from types import NoneType
from typing import Any, Generic, overload

from pydantic import BaseModel
from typing_extensions import TypeVar

from actorjobs._codec import LIMITS
from actorjobs._jobs.declare.signature import is_payload
from actorjobs._jobs.definition import prefix_errors
from actorjobs._jobs.dispatch.request import Dispatchable
from actorjobs._jobs.dispatch.signature import JobSignature, result_codec
from actorjobs._jobs.options.spec import DEFAULT_QUEUE, check_job_name, check_max_size, check_options, check_version
from actorjobs._jobs.payloads import ModelPayload
from actorjobs.errors import InvalidOption

P = TypeVar("P", bound=BaseModel)
R = TypeVar("R")
P2 = TypeVar("P2", bound=BaseModel)


class JobRef(Dispatchable[P, R], Generic[P, R]):
    """A typed reference to a job that another service implements.

    Use it to dispatch the job and read its results without importing its handler. The
    other service's retry policy and timeout apply, unless you override them with
    `options(retry=..., timeout=...)`. Its limits and its deadline apply too.

    Only a sender can apply `queue`, `priority`, `delay`, `unique`, `expires_in`, `retention`,
    `tags`, and `trace`. If the job declares any of them, repeat them in `options()`.
    A job's `expires_in=None` turns off the sender's `JobDefaults` only if the sender's
    runtime has registered the job.

    Example:
        ```python
        render_invoice = aj.JobRef("invoices:render", Invoice, Pdf, queue="pdf")
        run = await render_invoice.dispatch(Invoice(id=7))
        pdf = await run.result(timeout=60)
        ```
    """

    @overload
    def __init__(
        self: JobRef[P2, None],
        name: str,
        payload: type[P2],
        result: None,
        *,
        queue: str = ...,
        version: int = ...,
        max_size: int = ...,
    ) -> None: ...

    @overload
    def __init__(
        self, name: str, payload: type[P], result: type[R], *, queue: str = ..., version: int = ..., max_size: int = ...
    ) -> None: ...

    def __init__(
        self,
        name: str,
        payload: Any,
        result: Any,
        *,
        queue: str = DEFAULT_QUEUE,
        version: int = 1,
        max_size: int = LIMITS.payload,
    ) -> None:
        """Create a reference.

        Args:
            name: The job's name in the other service.
            payload: The Pydantic model of the payload.
            result: The result class, or `None` if the job returns nothing. Use a
                `RootModel` for types such as `list[int]`.
            queue: The queue to dispatch to.
            version: The job's version that `payload` describes. The other service
                upcasts payloads of older versions.
            max_size: The job's `max_size` in the other service, in bytes.

        Raises:
            InvalidOption: A name, `version`, or `max_size` is invalid, or `payload` is
                not a Pydantic model.
        """
        name = check_job_name(name)
        with prefix_errors(name):
            if not is_payload(payload):
                raise InvalidOption(
                    "The payload of a JobRef must be a Pydantic model. Use a RootModel for other types."
                )
            signature = JobSignature(
                name=name,
                payload=ModelPayload(payload),
                result=result_codec(NoneType if result is None else result),
                declared=check_options({"queue": queue}),
                version=check_version(version),
                max_size=check_max_size(max_size),
            )
        super().__init__(signature)

    def __repr__(self) -> str:
        return f"<reference to job {self.name!r}>"
