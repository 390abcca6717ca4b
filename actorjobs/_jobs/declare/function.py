"""`@job`: jobs that are functions."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Generic, ParamSpec, cast, overload

from typing_extensions import TypeVar, Unpack

from actorjobs._jobs.context import JobContext, call_directly
from actorjobs._jobs.declare.signature import read_signature
from actorjobs._jobs.definition import Definition, FunctionDefinition, define, prefix_errors
from actorjobs._jobs.dispatch.request import A, ArgsDispatchable, BaseDispatchable, Dispatchable, P, R
from actorjobs._jobs.options.spec import JobOptions, check_job_name
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload

Call = ParamSpec("Call")
Returned = TypeVar("Returned")
AppT = TypeVar("AppT")


class FunctionJob(BaseDispatchable[R], Generic[R, Call, Returned]):
    """A job that wraps a function and can still be called like it."""

    def __init__(self, function: Callable[Call, Returned], definition: Definition) -> None:
        super().__init__(definition)
        functools.update_wrapper(self, function)
        self._function = function
        self.definition = definition

    def __call__(self, *args: Call.args, **kwargs: Call.kwargs) -> Returned:
        """Call the function directly: no run is created."""
        return cast("Returned", call_directly(self._function, *args, **kwargs))

    def __reduce__(self) -> str:
        return self._function.__qualname__  # pickled by its name, like any function


class PayloadJob(FunctionJob[R, Call, Returned], Dispatchable[P, R], Generic[P, R, Call, Returned]):
    """A function that takes one model. Calling it calls the function."""


class ArgsJob(FunctionJob[R, Call, Returned], ArgsDispatchable[A, R], Generic[A, R, Call, Returned]):
    """A function that takes plain parameters. Calling it calls the function."""


class JobDecorator:
    """Turns a function into a job."""

    def __init__(self, name: str, options: JobOptions, *, on_made: Callable[[Any], object] | None = None) -> None:
        """`on_made(job)` is called with the new job."""
        self._name = name
        self._options = options
        self._on_made = on_made

    # Type checkers take the first overload that fits: models come before plain parameters, coroutines before values.
    @overload
    def __call__(  # type: ignore[overload-overlap]  # pyright: ignore[reportOverlappingOverload]
        self, function: Callable[[P, JobContext[AppT]], Coroutine[Any, Any, R]], /
    ) -> PayloadJob[P, R, [P, JobContext[AppT]], Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[[P], Coroutine[Any, Any, R]], /
    ) -> PayloadJob[P, R, [P], Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[JobContext[AppT], A], Coroutine[Any, Any, R]], /
    ) -> ArgsJob[A, R, Concatenate[JobContext[AppT], A], Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[A, Coroutine[Any, Any, R]], /
    ) -> ArgsJob[A, R, A, Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(
        self, function: Callable[[P, JobContext[AppT]], R], /
    ) -> PayloadJob[P, R, [P, JobContext[AppT]], R]: ...

    @overload
    def __call__(self, function: Callable[[P], R], /) -> PayloadJob[P, R, [P], R]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[JobContext[AppT], A], R], /
    ) -> ArgsJob[A, R, Concatenate[JobContext[AppT], A], R]: ...

    @overload
    def __call__(self, function: Callable[A, R], /) -> ArgsJob[A, R, A, R]: ...

    def __call__(self, function: Any, /) -> Any:
        """`InvalidOption` if this function cannot be a job."""
        caller = inspect.currentframe()
        names = caller.f_back.f_locals if caller and caller.f_back else {}
        with prefix_errors(self._name):
            signature = read_signature(function, names)
            takes_model = signature.payload is not None
            definition = define(
                FunctionDefinition,
                self._name,
                payload=ModelPayload(signature.payload) if takes_model else ParametersPayload(signature.parameters),
                result=signature.result,
                script=f"{function.__module__}:{function.__qualname__}",
                options=self._options,
                function=function,
                takes_context=signature.takes_context,
                is_async=inspect.iscoroutinefunction(function),
            )
        made: PayloadJob[Any, Any, ..., Any] | ArgsJob[..., Any, ..., Any]
        made = PayloadJob(function, definition) if takes_model else ArgsJob(function, definition)
        if self._on_made is not None:
            self._on_made(made)
        return made


def job(name: str, **options: Unpack[JobOptions]) -> JobDecorator:
    """Turn the decorated function into a job. Nothing is registered or connected: pass the job to
    `Runtime(jobs=[...])`.

    `retries` (attempts after the first) and `retry_delay` are short for `retry`. `timeout` limits each attempt;
    `expires_in` limits the time from acceptance to the start; `retention` is how long a finished run is kept. Durations
    are seconds or a timedelta. `JobOptions` describes every option.

    `InvalidOption` for a function or an option that cannot work.
    """
    return JobDecorator(check_job_name(name), options)
