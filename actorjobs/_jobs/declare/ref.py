"""References to jobs that another service performs."""

from __future__ import annotations

from types import NoneType
from typing import Any, Generic, overload

from pydantic import BaseModel
from typing_extensions import TypeVar

from actorjobs._jobs.declare.signature import is_payload
from actorjobs._jobs.definition import prefix_errors
from actorjobs._jobs.dispatch.request import Dispatchable
from actorjobs._jobs.dispatch.signature import JobSignature, result_codec
from actorjobs._jobs.options.spec import DEFAULT_QUEUE, check_job_name, check_options
from actorjobs._jobs.payloads import ModelPayload
from actorjobs.errors import InvalidOption

P = TypeVar("P", bound=BaseModel)
R = TypeVar("R")
P2 = TypeVar("P2", bound=BaseModel)


class JobRef(Dispatchable[P, R], Generic[P, R]):
    """A job that another service performs. It can be dispatched, and its results can be read.

    That service decides about retries and timeouts, unless `options(retry=..., timeout=...)` sets them.
    """

    @overload
    def __init__(self: JobRef[P2, None], name: str, payload: type[P2], result: None, *, queue: str = ...) -> None: ...

    @overload
    def __init__(self, name: str, payload: type[P], result: type[R], *, queue: str = ...) -> None: ...

    def __init__(self, name: str, payload: Any, result: Any, *, queue: str = DEFAULT_QUEUE) -> None:
        """`result` is a class, or None if the job returns nothing. Use a `RootModel` for types like `list[int]`."""
        with prefix_errors(check_job_name(name)):
            if not is_payload(payload):
                raise InvalidOption("the payload of a JobRef is a pydantic model: use a RootModel for other types")
            signature = JobSignature(
                name=name,
                payload=ModelPayload(payload),
                result=result_codec(NoneType if result is None else result),
                declared=check_options({"queue": queue}),
            )
        super().__init__(signature)

    def __repr__(self) -> str:
        return f"<reference to job {self.name!r}>"
