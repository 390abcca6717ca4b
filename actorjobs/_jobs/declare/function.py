"""The `@job` decorator for function-based jobs."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, cast, overload

from typing_extensions import TypeVar, Unpack

from actorjobs._jobs.declare.direct_calls import call_directly
from actorjobs._jobs.declare.signature import read_signature
from actorjobs._jobs.definition import Definition, FunctionDefinition, define, prefix_errors
from actorjobs._jobs.dispatch.request import A, ArgsDispatchable, BaseDispatchable, Dispatchable, P, R
from actorjobs._jobs.handler.context import JobContext
from actorjobs._jobs.options.chunks import Chunk
from actorjobs._jobs.options.spec import JobOptions, check_job_name
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload
from actorjobs._support.validation import with_usage

Call = ParamSpec("Call")
Returned = TypeVar("Returned")
ContextT = TypeVar("ContextT", bound=JobContext[Any])


class FunctionJob(BaseDispatchable[R], Generic[R, Call, Returned]):
    """A job that wraps a function and remains callable."""

    def __init__(self, function: Callable[Call, Returned], definition: Definition) -> None:
        super().__init__(definition)
        functools.update_wrapper(self, function)
        self._function = function
        self._definition = definition

    def __call__(self, *args: Call.args, **kwargs: Call.kwargs) -> Returned:
        """Call the function directly, without creating a run."""
        return cast("Returned", call_directly(self._definition, self._function, *args, **kwargs))

    def __reduce__(self) -> str:
        return self._function.__qualname__  # Pickle by name, like a plain function.


class PayloadJob(FunctionJob[R, Call, Returned], Dispatchable[P, R], Generic[P, R, Call, Returned]):
    """A function-based job that takes a Pydantic model, as returned by `@job`.

    It has the methods of `Dispatchable`. Calling the job calls the function directly,
    without creating a run.
    """


class ArgsJob(FunctionJob[R, Call, Returned], ArgsDispatchable[A, R], Generic[A, R, Call, Returned]):
    """A function-based job that takes plain parameters, as returned by `@job`.

    It has the methods of `ArgsDispatchable`. Calling the job calls the function
    directly, without creating a run.
    """


class JobDecorator:
    """The decorator returned by `job` and `listener`."""

    def __init__(
        self,
        name: str,
        options: JobOptions,
        *,
        chunk: Chunk | None = None,
        on_created: Callable[[Any], object] | None = None,
    ) -> None:
        """Create a decorator.

        Args:
            name: The validated job name.
            options: The job's options, which are validated when the decorator is
                applied.
            chunk: The settings for performing many runs per call.
            on_created: A callback that receives the new job.
        """
        self._name = name
        self._options = options
        self._chunk = chunk
        self._on_created = on_created

    # Type checkers pick the first matching overload, so models precede plain parameters and async precedes sync.
    @overload
    def __call__(  # type: ignore[overload-overlap]  # pyright: ignore[reportOverlappingOverload]
        self, function: Callable[[P, ContextT], Coroutine[Any, Any, R]], /
    ) -> PayloadJob[P, R, [P, ContextT], Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[[ContextT, P], Coroutine[Any, Any, R]], /
    ) -> PayloadJob[P, R, [ContextT, P], Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[[P], Coroutine[Any, Any, R]], /
    ) -> PayloadJob[P, R, [P], Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[ContextT, A], Coroutine[Any, Any, R]], /
    ) -> ArgsJob[A, R, Concatenate[ContextT, A], Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[A, Coroutine[Any, Any, R]], /
    ) -> ArgsJob[A, R, A, Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(self, function: Callable[[P, ContextT], R], /) -> PayloadJob[P, R, [P, ContextT], R]: ...

    @overload
    def __call__(self, function: Callable[[ContextT, P], R], /) -> PayloadJob[P, R, [ContextT, P], R]: ...

    @overload
    def __call__(self, function: Callable[[P], R], /) -> PayloadJob[P, R, [P], R]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[ContextT, A], R], /
    ) -> ArgsJob[A, R, Concatenate[ContextT, A], R]: ...

    @overload
    def __call__(self, function: Callable[A, R], /) -> ArgsJob[A, R, A, R]: ...

    def __call__(self, function: Any, /) -> Any:
        """Turn a function into a job.

        Args:
            function: The handler. See `job` for the supported signatures.

        Returns:
            A `PayloadJob` if the function takes a model, and an `ArgsJob` otherwise.

        Raises:
            InvalidOption: The function's signature or an option is invalid.
        """
        caller = inspect.currentframe()
        local_names = caller.f_back.f_locals if caller and caller.f_back else {}
        with prefix_errors(self._name):
            signature = read_signature(function, local_names, chunked=self._chunk is not None)
            takes_model = signature.payload is not None
            definition = define(
                FunctionDefinition,
                self._name,
                payload=ModelPayload(signature.payload) if takes_model else ParametersPayload(signature.parameters),
                result=signature.result,
                script=f"{function.__module__}:{function.__qualname__}",
                members=[function],
                options=self._options,
                chunk=self._chunk,
                function=function,
                takes_context=signature.context is not None,
                is_context_first=signature.is_context_first,
                is_durable=signature.is_durable,
                is_async=inspect.iscoroutinefunction(function),
            )
        new_job: PayloadJob[Any, Any, ..., Any] | ArgsJob[..., Any, ..., Any]
        new_job = PayloadJob(function, definition) if takes_model else ArgsJob(function, definition)
        if self._on_created is not None:
            self._on_created(new_job)
        return new_job


class ChunkDecorator(Protocol):
    """The decorator returned by `job(chunk=...)`, whose job is dispatched with one payload."""

    @overload
    def __call__(
        self, function: Callable[Concatenate[list[P], A], Coroutine[Any, Any, None]], /
    ) -> PayloadJob[P, None, Concatenate[list[P], A], Coroutine[Any, Any, None]]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[list[P], A], Coroutine[Any, Any, Sequence[R | Exception]]], /
    ) -> PayloadJob[P, R, Concatenate[list[P], A], Coroutine[Any, Any, Sequence[R | Exception]]]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[list[P], A], None], /
    ) -> PayloadJob[P, None, Concatenate[list[P], A], None]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[list[P], A], Sequence[R | Exception]], /
    ) -> PayloadJob[P, R, Concatenate[list[P], A], Sequence[R | Exception]]: ...


@overload
def job(name: str, *, chunk: None = None, **options: Unpack[JobOptions]) -> JobDecorator: ...


@overload
def job(name: str, *, chunk: Chunk, **options: Unpack[JobOptions]) -> ChunkDecorator: ...


@with_usage("Pass the name and then any options by keyword, as in @job('category:action', retries=3).")
def job(name: str, *, chunk: Chunk | None = None, **options: Unpack[JobOptions]) -> JobDecorator | ChunkDecorator:
    """Turn the decorated function into a job.

    Decorating a function does not register it or connect to anything. Pass the job to
    `Runtime(jobs=[...])`, then call its `dispatch` method. The job can still be called
    as a plain function.

    Every parameter needs a type annotation, and the signature takes one of two forms:

    - One Pydantic model and an optional `JobContext`, in either order: `(payload, ctx)`.
    - Plain parameters, optionally preceded by a `JobContext`: `(ctx, user_id, locale)`.

    To use durable steps, annotate the context as `DurableContext` instead.

    An `async def` handler runs on the event loop, and a `def` handler runs in a thread.
    Payloads and results are stored as JSON, up to 256 KiB each unless you set
    `max_size`. Delivery is at least once, so make handlers idempotent.

    Args:
        name: The job name, by convention `category:action`. It has up to 128 characters
            from `a-z`, `0-9`, and `._:-`, and starts with a letter or a digit. Runs are
            stored under this name, so a new name is a new job.
        chunk: Settings for performing many runs per call. The handler then takes a list
            of models and an optional `JobContext`. See `Chunk`.
        **options: Any of the `JobOptions`, such as `queue`, `retry`, `timeout`,
            `unique`, and `limits`. Durations are seconds or a `timedelta`.

    Returns:
        A decorator that turns a function into a `PayloadJob` or an `ArgsJob`.

    Raises:
        InvalidOption: `name` is invalid. The decorator also raises this error for an
            invalid option or signature.

    Example:
        ```python
        @aj.job("mail:welcome", queue="emails", retries=4, timeout=30)
        async def send_welcome(user_id: int) -> None: ...


        async with aj.Runtime(jobs=[send_welcome]):
            run = await send_welcome.dispatch(42)
            await run.result(timeout=60)
        ```
    """
    return JobDecorator(check_job_name(name), options, chunk=chunk)
