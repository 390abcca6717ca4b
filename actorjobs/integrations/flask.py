"""Integrate a runtime with Flask, propagating each request's tenant and trace.

Requires `actorjobs[flask]`.
"""

# The extension is part of the runtime that it configures.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import inspect
import logging
import os
import threading
import traceback
import weakref
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, nullcontext
from contextvars import Context
from functools import cached_property, partial
from typing import Any

from actorjobs._jobs.handler.context import get_internals
from actorjobs._support.framework_hooks import runtime_openers
from actorjobs._support.validation import Tenant

try:
    from flask import Flask, Request, Response, after_this_request, current_app, has_app_context, request
    from werkzeug.exceptions import BadRequest
    from werkzeug.wsgi import ClosingIterator
except ModuleNotFoundError as missing:
    raise ImportError("The Flask integration requires Flask. Install actorjobs[flask].") from missing

from actorjobs._imports import CLIENT_MODULES, preload
from actorjobs._jobs.dispatch.routing import application_dispatchers, find_dispatcher
from actorjobs._jobs.handler.context import running_context
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._jobs.tenant import current_tenant, marking_anonymous, request_tenant, tenant
from actorjobs._runtime.inline.perform import LocalBackend
from actorjobs._runtime.runtime import Runtime, get_definitions
from actorjobs._store.backends.registry import database_path, parse_url
from actorjobs._support.framework_hooks import around_calls, around_steps, around_threads
from actorjobs.errors import BrokerUnavailable, InvalidOption, StoreUnavailable, describe
from actorjobs.telemetry._tracing.propagation import join_headers, within_trace_of

__all__ = ["ActorJobs"]

logger = logging.getLogger("actorjobs.runtime")

_NAME = "actorjobs"

_extensions = weakref.WeakValueDictionary[int, "ActorJobs"]()
"""The extensions in this process, oldest first."""


class ActorJobs:
    """A Flask extension that lets views and commands call `dispatch_sync()`.

    Each process opens the runtime as a client on first use, and closes it at exit.
    Nothing is opened at import time, so the application can be preloaded, forked, or
    imported by a worker. Runs that a view dispatches join the trace in the request's
    `traceparent` header.

    Each handler and each durable step gets its own application context. The worker must
    therefore load a module that creates the application.

    Attributes:
        runtime: The runtime that dispatches inside the application context use.

    Example:
        ```python
        jobs = ActorJobs(runtime, tenant=lambda request: g.user.organization)
        jobs.init_app(app)
        ```
    """

    def __init__(
        self, runtime: Runtime, app: Flask | None = None, *, tenant: Callable[[Request], Tenant | None] | None = None
    ) -> None:
        """Create the extension without opening the runtime.

        Args:
            runtime: The runtime to dispatch through.
            app: An application to pass to `init_app`.
            tenant: A function that takes the request and returns the tenant for the
                view, or `None` for an anonymous request. It runs after the
                `before_request` functions and may call `abort()`. An invalid name
                results in a 400 response. Request hooks and error handlers are always
                anonymous.

        Raises:
            InvalidOption: `runtime` is not a `Runtime`.
        """
        if not isinstance(runtime, Runtime):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise InvalidOption(f"Expected a Runtime, as in ActorJobs(runtime, app), got {describe(runtime)}.")
        self.runtime = runtime
        self._resolve_tenant = tenant
        self._clients: dict[int, tuple[threading.Lock, ExitStack]] = {}
        """The client of each process ID. A child process must not close its parent's."""
        self._app: Flask | None = None
        self._has_warned = False
        _extensions[id(self)] = self
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Register the extension as `app.extensions["actorjobs"]`.

        If there are several applications, handlers use the latest.

        Args:
            app: The application.

        Raises:
            InvalidOption: The application already has the extension.
        """
        if _NAME in app.extensions:
            raise InvalidOption(f"The application {app.name!r} already has the extension. Call init_app() only once.")
        preload(*CLIENT_MODULES)
        app.extensions[_NAME] = self
        self._app = app
        self.runtime._options.child_imports[:] = _find_importing_modules()[:1]
        # Unlike a pair of request hooks, this runs after authentication and instrumentation in any order of
        # registration, and an error in another hook cannot leave the tenant set for the next request.
        vars(app)["dispatch_request"] = partial(self._call_view, app.dispatch_request)
        if self._resolve_tenant is not None:  # Otherwise, hooks and error handlers would count as operators.
            vars(app)["wsgi_app"] = marking_anonymous(True)(app.wsgi_app)
            vars(app)["process_response"] = partial(_keep_anonymous, app.process_response)

    def close(self) -> None:
        """Close this process's client, for example after a test. The next use reopens it."""
        if client := self._clients.get(os.getpid()):
            lock, stack = client
            with lock:
                stack.close()

    def _open(self) -> None:
        if not has_app_context():  # A worker imports the application too, and opens the runtime itself.
            return
        # The lock is created this late because gevent may patch `threading` after the import.
        lock, stack = self._clients.setdefault(os.getpid(), (threading.Lock(), ExitStack()))
        with lock:
            if not self.runtime.is_open:
                # The client outlives this request, so it must not inherit its tenant or trace.
                Context().run(stack.enter_context, self.runtime.client_sync())

    def _new_context(self) -> AbstractContextManager[object]:
        if self._app is not None:
            return self._app.app_context()
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "Handlers have no Flask application context, because init_app() was not called in this process. "
                "Point the worker at a module that calls your application factory, such as wsgi:runtime."
            )
        return nullcontext()

    @cached_property
    def _is_embedded(self) -> bool:
        try:
            return database_path(parse_url(self.runtime.settings.store_url)) is not None
        except (StoreUnavailable, BrokerUnavailable):  # A failing URL function must not break views that use no jobs.
            return False

    def _call_view(self, call: Callable[..., Any], *args: Any) -> Any:
        # Opening a SQLite store can need the write lock, which the view's own transaction may hold by then.
        if not self.runtime.is_open and find_dispatcher("") is self.runtime and self._is_embedded:
            self._open()
        with within_trace_of(join_headers(request.headers.items())):
            if self._resolve_tenant is None or request.routing_exception is not None:
                return call(*args)
            resolved = self._resolve_tenant(request)
            try:
                name = None if resolved is None else check_tenant(resolved)
            except InvalidOption as error:
                raise BadRequest(str(error)) from None
            after_this_request(partial(_keep_tenant, name))
            with request_tenant(name):
                return call(*args)


def _keep_anonymous(process_response: Callable[[Response], Response], response: Response) -> Response:
    """Keep the response of a hook or an error handler anonymous. A view's tenant takes precedence."""
    return _keep_tenant(None, process_response(response))


def _keep_tenant(name: str | None, response: Response) -> Response:
    """Apply a request's tenant to the code that the server calls after the view has returned."""
    body = response.response
    # A server can only use `sendfile` if it gets its own file wrapper back.
    is_file = response.direct_passthrough and any(hasattr(body, name) for name in ("file", "filelike", "fileno"))
    if response.is_streamed and not is_file:
        response.response = ClosingIterator(_stream_as(name, body), getattr(body, "close", None))
    vars(response)["close"] = request_tenant(name)(response.close)  # This calls the `call_on_close` functions.
    return response


def _stream_as(name: str | None, body: Iterable[Any]) -> Iterator[Any]:
    """Produce each chunk as the request's tenant, which must not leak into the server's thread in between."""
    chunks = iter(body)
    current = name
    while True:
        with request_tenant(name), tenant(current):
            try:
                chunk = next(chunks)
            except StopIteration:
                return
            current = current_tenant()  # The body may yield inside its own `tenant` block.
        yield chunk


def _open_on_demand(runtime: object) -> None:
    """Open a runtime through the latest extension that has it and an application."""
    owners = [extension for extension in _extensions.values() if extension.runtime is runtime and extension._app]
    if owners:
        owners[-1]._open()


def _get_current_runtime() -> Runtime | None:
    extension: ActorJobs | None = current_app.extensions.get(_NAME) if has_app_context() else None
    return None if extension is None else extension.runtime


def _find_importing_modules() -> list[str]:
    """Return the modules whose import is running the calling code, innermost first."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_code.co_name == "<module>")
    names = (frame.f_globals["__name__"] for frame in frames if frame.f_globals.get("__spec__"))
    return [name for name in names if name != "__main__"]


def _find_owner(job: str) -> ActorJobs | None:
    """Return the extension of the runtime that performs a job, or else the latest that has it."""
    owners = [extension for extension in _extensions.values() if extension.runtime._has_job(job)]
    owners = [extension for extension in owners if extension.runtime is find_dispatcher(job)] or owners
    return owners[-1] if owners else None


def _handler_context(*, in_thread: bool) -> AbstractContextManager[object]:
    """Return a new application context if the running handler's job belongs to an extension."""
    ctx = running_context()
    # An inline handler keeps its caller's context, and with it the caller's database session.
    if ctx is None or (isinstance(get_internals(ctx).backend, LocalBackend) and has_app_context()):
        return nullcontext()
    owner = _find_owner(ctx.job)
    # The teardown functions of a `def` handler must run in its thread, which owns its connections.
    # The threads of an async handler run its steps, which get their context from `_step_context`.
    if owner is None or in_thread == get_definitions(owner.runtime)[ctx.job].is_async:
        return nullcontext()
    return owner._new_context()


def _step_context() -> AbstractContextManager[object]:
    """Return a new application context, so that no step commits or discards another's changes."""
    ctx = running_context()
    owner = None if ctx is None else _find_owner(ctx.job)
    return nullcontext() if owner is None else owner._new_context()


@asynccontextmanager
async def _async_handler_context() -> AsyncGenerator[None]:
    with _handler_context(in_thread=False):
        yield


application_dispatchers.append(_get_current_runtime)
runtime_openers.append(_open_on_demand)
around_calls.append(_async_handler_context)
around_threads.append(partial(_handler_context, in_thread=True))
around_steps.append(_step_context)
