"""Integrate a runtime with Flask, propagating each request's tenant and trace.

Requires `actorjobs[flask]`.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import Context
from functools import cached_property, partial
from typing import Any

try:
    from flask import Flask, Request, current_app, has_app_context, request
    from werkzeug.exceptions import BadRequest
except ModuleNotFoundError as missing:
    raise ImportError("The Flask integration requires Flask. Install actorjobs[flask].") from missing

from actorjobs._jobs.dispatch.routing import application_dispatchers, find_dispatcher, tenant
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._runtime import Runtime
from actorjobs._store.backends.registry import database_path, parse_url
from actorjobs.errors import InvalidOption, describe
from actorjobs.telemetry._tracing.propagation import within_trace_of

__all__ = ["ActorJobs"]

_NAME = "actorjobs"


class ActorJobs:
    """A Flask extension that lets views and commands call `dispatch_sync()`.

    Each process opens the runtime as a client on first use, and closes it at exit.
    Nothing is opened at import time, so the application can be preloaded, forked, or
    imported by a worker. Runs that a view dispatches join the trace in the request's
    `traceparent` header.

    Attributes:
        runtime: The runtime that dispatches inside the application context use.

    Example:
        ```python
        jobs = ActorJobs(runtime, tenant=lambda request: g.user.organization)
        jobs.init_app(app)
        ```
    """

    def __init__(
        self, runtime: Runtime, app: Flask | None = None, *, tenant: Callable[[Request], str | None] | None = None
    ) -> None:
        """Create the extension without opening the runtime.

        Args:
            runtime: The runtime to dispatch through.
            app: An application to pass to `init_app`.
            tenant: A function that takes the request and returns the tenant for the
                view, or `None`. It runs after the `before_request` functions and may
                call `abort()`. An invalid name results in a 400 response.

        Raises:
            InvalidOption: `runtime` is not a `Runtime`.
        """
        if not isinstance(runtime, Runtime):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise InvalidOption(f"Expected a Runtime, as in ActorJobs(runtime, app), got {describe(runtime)}.")
        self.runtime = runtime
        self._resolve_tenant = tenant
        self._clients: dict[int, tuple[threading.Lock, ExitStack]] = {}
        """The client of each process ID. A child process must not close its parent's."""
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Register the extension as `app.extensions["actorjobs"]`.

        Args:
            app: The application.

        Raises:
            InvalidOption: The application already has the extension.
        """
        if _NAME in app.extensions:
            raise InvalidOption(f"The application {app.name!r} already has the extension. Call init_app() only once.")
        app.extensions[_NAME] = self
        self.runtime._open_on_demand = self._open  # pyright: ignore[reportPrivateUsage]
        # Unlike a pair of request hooks, this runs after authentication and instrumentation in any order of
        # registration, and an error in another hook cannot leave the tenant set for the next request.
        vars(app)["dispatch_request"] = partial(self._call_view, app.dispatch_request)

    def close(self) -> None:
        """Close this process's client, for example after a test. The next use reopens it."""
        if client := self._clients.get(os.getpid()):
            lock, stack = client
            with lock:
                atexit.unregister(self.close)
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
                atexit.register(self.close)

    @cached_property
    def _is_embedded(self) -> bool:
        return database_path(parse_url(self.runtime.settings.store_url)) is not None

    def _call_view(self, call: Callable[..., Any], *args: Any) -> Any:
        # Opening a SQLite store can need the write lock, which the view's own transaction may hold by then.
        if not self.runtime.is_open and find_dispatcher("") is self.runtime and self._is_embedded:
            self._open()
        with ExitStack() as stack:
            stack.enter_context(within_trace_of({name.lower(): value for name, value in request.headers.items()}))
            if self._resolve_tenant is not None and request.routing_exception is None:
                name = self._resolve_tenant(request)
                try:
                    stack.enter_context(tenant(None if name is None else check_tenant(name)))
                except InvalidOption as error:
                    raise BadRequest(str(error)) from None
            return call(*args)


def _get_current_runtime() -> Runtime | None:
    extension: ActorJobs | None = current_app.extensions.get(_NAME) if has_app_context() else None
    return None if extension is None else extension.runtime


application_dispatchers.append(_get_current_runtime)
