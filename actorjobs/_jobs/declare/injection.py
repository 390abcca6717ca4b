"""Dependency injection for handlers and steps.

`inject` wraps a function, so neither the engine nor the journal knows about it.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextvars import copy_context
from inspect import BoundArguments, Parameter
from typing import Any, Protocol, TypeAlias, TypeVar, cast, runtime_checkable

from actorjobs._jobs.declare.signature import HAS_INJECTION, get_globals, resolve
from actorjobs._jobs.dispatch.routing import require_step
from actorjobs._jobs.handler.context import check_result_wanted, get_internals, running_context
from actorjobs._jobs.handler.transactions import track_sessions, watch_injected
from actorjobs._support.annotations import get_signature
from actorjobs._tasks import capture_result, run_in_new_loop, unwrap_result
from actorjobs.errors import InvalidOption, describe

F = TypeVar("F", bound=Callable[..., Any])

Supply: TypeAlias = Callable[[Callable[..., Awaitable[None]]], Awaitable[object]]
"""An async function `supply(call)` that opens a scope and awaits `call(**values)` in it."""

REQUEST_PARAMETERS = "__actorjobs_request_parameters__"
"""An attribute of a `Supply`, with the names that its providers would read from a request."""

_Outcome: TypeAlias = tuple[Any, BaseException | None]


@runtime_checkable
class Injector(Protocol):
    """An adapter between `inject` and a dependency injection library."""

    def provides(self, parameter: Parameter, /) -> bool:
        """Check whether the library supplies a parameter.

        Args:
            parameter: A parameter of the function, with its annotation resolved.

        Returns:
            `True` to inject the parameter, or `False` to leave it to the caller.
        """
        ...

    def prepare(self, parameters: Sequence[Parameter], /) -> Supply:
        """Prepare the injection for one function. This is called at import time.

        Args:
            parameters: The parameters for which `provides` returned `True`.

        Returns:
            An async function `supply(call)`. It must open a scope, await `call` once with
            a keyword argument for each parameter, and close the scope.
        """
        ...


def inject(injector: Injector) -> Callable[[F], F]:
    """Supply parameters of a handler or a step from a dependency injection library.

    Put this decorator below `@job`. The injected parameters are removed from the
    function's signature, so they are not part of the payload. Each call has its own
    scope, which lies inside the job's middleware and timeout:

    - An error in a provider's setup or teardown fails the attempt.
    - The function's own error takes precedence, and a provider cannot swallow it.
    - If the attempt is canceled or times out, the providers see an error, even if the
      function returns normally.

    A durable handler cannot have injected parameters, but the functions of its steps
    can. Their scope closes before the step is recorded.

    Args:
        injector: The adapter, such as `actorjobs.integrations.fastapi.Dependencies`.

    Returns:
        A decorator for an `async def` or `def` function. It raises `InvalidOption` if the
        injector provides none of the parameters, or if a FastAPI provider has a request
        parameter with the name of a payload field. A caller can still pass injected
        arguments itself. If it passes all of them, no scope is opened.

    Raises:
        InvalidOption: `injector` is not an `Injector`.

    Example:
        ```python
        @aj.job("invoices:create")
        @aj.inject(dependencies)
        async def create(order: Order, session: AsyncSession = Depends(get_session)) -> None:
            session.add(Invoice(order_id=order.id))
        ```
    """
    if isinstance(injector, type) or not isinstance(cast("object", injector), Injector):
        raise InvalidOption(f"Expected an injector, as in @inject(Dependencies()), got {describe(injector)}.")

    def decorate(function: F) -> F:
        caller = inspect.currentframe()
        injection = _Injection(function, injector, caller.f_back.f_locals if caller and caller.f_back else {})

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            call, supply = injection.bind(args, kwargs)
            return await (call() if supply is None else _call_in_scope(supply, call))

        def call_sync(*args: Any, **kwargs: Any) -> Any:
            call, supply = injection.bind(args, kwargs)
            return call() if supply is None else _call_in_scope_sync(supply, call)

        wrapper = functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call_sync)
        vars(wrapper).update({"__signature__": injection.public_signature, HAS_INJECTION: True})
        return cast("F", wrapper)

    return decorate


class _Injection:
    """A function whose parameters are split between its caller and an injector."""

    def __init__(self, function: Callable[..., Any], injector: Injector, local_names: Mapping[str, Any]) -> None:
        if not inspect.isfunction(function):
            raise InvalidOption(f"@inject expects a function, got {describe(function)}. Put it below @job.")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidOption(f"{function.__name__}() is a generator, which would outlive its dependencies.")
        self._function = function
        self._signature = get_signature(function)
        parameters = self._signature.parameters.values()
        resolved = [_resolve_annotation(parameter, function, local_names) for parameter in parameters]
        injected = list(filter(injector.provides, resolved))
        if not injected:
            raise InvalidOption(
                f"{type(injector).__name__} provides none of the parameters of {function.__name__}(). "
                "Declare a dependency whose annotation is defined at runtime, or remove @inject."
            )
        self._names = {parameter.name for parameter in injected}
        self._supply = injector.prepare(injected)
        remaining = [parameter for parameter in parameters if parameter.name not in self._names]
        self.public_signature = self._signature.replace(parameters=remaining)
        self._check_name_clashes([parameter for parameter in resolved if parameter.name not in self._names])

    def _check_name_clashes(self, parameters: Sequence[Parameter]) -> None:
        names = {parameter.name for parameter in parameters}
        names.update(*(getattr(parameter.annotation, "model_fields", ()) for parameter in parameters))
        if clashes := names.intersection(getattr(self._supply, REQUEST_PARAMETERS, ())):
            raise InvalidOption(
                f"{self._function.__name__}() and one of its providers both take {min(clashes)!r}, but a run has no "
                "request, so the provider would not receive the value. Call the provider from the function, or "
                "rename one of the two if they are unrelated."
            )

    def bind(self, args: Sequence[Any], kwargs: dict[str, Any]) -> tuple[Callable[..., Any], Supply | None]:
        """Return a function of the injected values, and their source if any are missing."""
        explicit = {name: kwargs.pop(name) for name in self._names.intersection(kwargs)}
        signature = self._signature if len(args) > len(self.public_signature.parameters) else self.public_signature
        arguments = signature.bind_partial(*args, **kwargs).arguments | explicit

        def call(**values: Any) -> Any:
            return self._call(values | arguments)

        if self._names.issubset(arguments):
            return call, None
        # A scope that spans steps would be rolled back by a suspension, after they were recorded.
        require_step(f"Calling {self._function.__name__}(), which has injected parameters,")
        return call, self._supply

    def _call(self, arguments: dict[str, Any]) -> Any:
        """Call the function, passing the injected values by keyword wherever possible."""
        # FastAPI passes them by keyword, and decorators such as dependency-injector's rely on that.
        parameters = self._signature.parameters
        has_varargs = any(parameters[name].kind is Parameter.VAR_POSITIONAL for name in arguments)
        keywords: dict[str, Any] = {}
        if not has_varargs:  # Otherwise, all parameters before `*args` must be passed by position.
            for name in self._names.intersection(arguments):
                if parameters[name].kind is Parameter.POSITIONAL_OR_KEYWORD:
                    keywords[name] = arguments.pop(name)
        # `BoundArguments` passes everything after the first missing argument by keyword.
        bound = BoundArguments(self._signature, cast("Any", arguments))
        return self._function(*bound.args, **bound.kwargs, **keywords)


def _resolve_annotation(parameter: Parameter, function: Any, local_names: Mapping[str, Any]) -> Parameter:
    if parameter.annotation is Parameter.empty:
        return parameter
    try:
        return parameter.replace(annotation=resolve(parameter.annotation, get_globals(function), local_names))
    except NameError:  # A default value can still mark the parameter as injected.
        return parameter.replace(annotation=Parameter.empty)


async def _call_in_scope(supply: Supply, call: Callable[..., Awaitable[Any]]) -> Any:
    """Await `call(**values)`. A provider can add a failure, but cannot hide one."""
    results: list[Any] = []
    errors: list[BaseException] = []

    async def call_and_capture(**values: Any) -> None:
        try:
            with watch_injected(values.values()):
                result = await call(**values)
            if (ctx := running_context()) is not None:
                check_result_wanted(ctx)  # A thread outlives its cancellation, and must not commit a discarded result.
        except BaseException as error:
            errors.append(error)
            raise
        results.append(result)

    track_sessions()
    try:
        await supply(call_and_capture)
    except Exception as error:
        if not errors:
            raise
        if error is not errors[0]:
            errors[0].add_note(f"The teardown of the dependencies then raised {type(error).__name__}.")
    if errors:
        raise errors.pop()
    if not results:
        raise InvalidOption("The injector returned without calling the function. Await call(**values) in supply().")
    return results[0]


def _call_in_scope_sync(supply: Supply, call: Callable[..., Any]) -> Any:
    """Keep a scope open on the event loop while this thread runs `call(**values)`."""
    ready = Future[Callable[[], Any]]()
    finished = Future[_Outcome]()

    async def wait_for_thread(**values: Any) -> Any:
        ready.set_result(functools.partial(copy_context().run, call, **values))
        return unwrap_result(*await asyncio.shield(asyncio.wrap_future(finished)))

    hold_scope = functools.partial(capture_result, lambda: _call_in_scope(supply, wait_for_thread))
    ctx = running_context()
    run = run_in_new_loop if ctx is None else get_internals(ctx).backend.run_on_loop
    with ThreadPoolExecutor(1) as waiter:
        scope: Future[Any] = waiter.submit(copy_context().run, run, hold_scope)
        try:
            wait((ready, scope), return_when=FIRST_COMPLETED)
            finished.set_result((ready.result()() if ready.done() else None, None))
        except BaseException as error:
            finished.set_result((None, error))
        return unwrap_result(*scope.result())
