"""The dashboard as an ASGI application: its routes, who gets in, and what every answer has."""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from datetime import datetime, timedelta
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, TypeAlias
from urllib.parse import parse_qs, quote, unquote, urlsplit, urlunsplit

from jinja2 import Environment, FileSystemLoader, StrictUndefined, pass_context
from jinja2.runtime import Context
from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from actorjobs._admin.diagnostics.explain import format_duration
from actorjobs._model.principal import Via, acting_as
from actorjobs._runtime import Runtime
from actorjobs._runtime.redaction import RedactorRegistry
from actorjobs._support.clock import Duration, seconds
from actorjobs.errors import ActorJobsError, InvalidOption
from actorjobs.web._api import endpoints as api
from actorjobs.web._api import openapi
from actorjobs.web._auth.permissions import (
    SAME_SITE,
    Authorize,
    Tokens,
    is_same_origin,
    parse_bearer_token,
    require,
    require_path,
    resolve_user,
)
from actorjobs.web._auth.sessions import COOKIE, LoginThrottle, Sessions, is_https
from actorjobs.web._bulk_operations import Operations
from actorjobs.web._cache import QueryCache
from actorjobs.web._http import TooLarge, first, http_status, read_form, safe_redirect_path
from actorjobs.web._live_updates import ChangeFeed
from actorjobs.web._pages import batches, fleet, limits, overview, runs
from actorjobs.web._pages import errors as causes
from actorjobs.web._render import formatting as text
from actorjobs.web._request import RequestContext
from actorjobs.web._search import term
from actorjobs.web._state import AppState

logger = logging.getLogger("actorjobs.dashboard")

DIRECTORY: Final = Path(__file__).parent
HEADERS: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cache-control": "no-store",
}
LONGEST_SESSION_SECONDS: Final = 400 * 86400
"""Browsers keep no cookie for longer."""
SAFE: Final = frozenset({"GET", "HEAD"})

Handler: TypeAlias = Callable[[RequestContext], Coroutine[Any, Any, Response]]

PAGES: Final[Mapping[str, tuple[Handler, Sequence[str]]]] = {
    "/": (overview.overview, ["GET"]),
    "/runs": (runs.listed, ["GET"]),
    "/runs/bulk": (runs.asked, ["GET", "POST"]),
    "/operations/{id}": (runs.operation, ["GET"]),
    "/operations/{id}/stop": (runs.stopped, ["POST"]),
    "/runs/{id}": (runs.shown, ["GET"]),
    "/runs/{id}/edit": (runs.replayed, ["GET", "POST"]),
    "/runs/{id}/messages": (runs.answered, ["POST"]),
    "/runs/{id}/reveal": (runs.revealed, ["POST"]),
    "/runs/{id}/{verb}": (runs.changed, ["POST"]),
    "/errors": (causes.causes, ["GET"]),
    "/errors/{id}": (causes.cause, ["GET"]),
    "/queues": (fleet.queues, ["GET"]),
    "/queues/{name}/{verb}": (fleet.queue_changed, ["POST"]),
    "/limits": (limits.limits, ["GET"]),
    "/limits/set": (limits.changed, ["POST"]),
    "/workers": (fleet.workers, ["GET"]),
    "/jobs": (fleet.jobs, ["GET"]),
    "/jobs/{name:path}": (fleet.job, ["GET", "POST"]),
    "/schedules": (fleet.schedules, ["GET"]),
    "/schedules/{name}/{verb}": (fleet.schedule_changed, ["POST"]),
    "/batches": (batches.batches, ["GET"]),
    "/batches/{id}": (batches.batch, ["GET"]),
    "/batches/{id}/{verb}": (batches.batch_changed, ["POST"]),
    "/audit": (fleet.acts, ["GET"]),
}


class Dashboard:
    """An ASGI application to be mounted: `app.mount("/ops/jobs", Dashboard(runtime, authorize=...))`.

    The runtime has to be open: as a client is enough. The admin API is below `/api/v1`.
    """

    def __init__(
        self,
        runtime: Runtime,
        *,
        authorize: Authorize | Sequence[Authorize],
        name: str = "actorjobs",
        environment: str | None = None,
        trace_url: str | None = None,
        login_url: str | None = None,
        session_lifetime: Duration = 12 * 3600,
    ) -> None:
        """`authorize` gets each request and returns its `User`, or None to refuse it; `Tokens` is such a function. Of
        several, the first that knows the user decides. `login_url` is where people log in to your application, with
        `{next}` for the way back. A sign-in with a token lasts for `session_lifetime`, in seconds or as a timedelta.
        `name` and `environment` stand above each page, as in "shop" and "production". `trace_url` leads to a trace in
        your tracing system, with `{trace_id}` in it."""
        ways: list[Authorize] = [*authorize] if isinstance(authorize, Sequence) else [authorize]
        if not ways or not all(map(callable, ways)):
            raise InvalidOption("authorize is a function that takes a request and returns a User, or None to refuse it")
        if trace_url is not None and "{trace_id}" not in trace_url:
            raise InvalidOption("trace_url has {trace_id} in it, as in https://traces.example.com/trace/{trace_id}")
        self._runtime = runtime
        self._ways = ways
        tokens = [way for way in ways if isinstance(way, Tokens)]
        if len(tokens) > 1:
            raise InvalidOption("authorize has several Tokens: put all users into one")
        self._lifetime = seconds(session_lifetime, "session_lifetime", low=1, high=LONGEST_SESSION_SECONDS)
        self._sessions = Sessions(runtime, tokens[0], timedelta(seconds=self._lifetime)) if tokens else None
        self._wrong_tokens = LoginThrottle(runtime)
        self._login_url = login_url
        self._name, self._environment, self._trace_url = name, environment, trace_url
        self._site: AppState | None = None
        routes: list[BaseRoute] = [
            Mount("/static", StaticFiles(directory=DIRECTORY / "static")),
            Route("/signin", self._sign_in, methods=["GET", "POST"]),
            Route("/signout", self._sign_out, methods=["POST"]),
            Route("/live", self._page("/live", self._live)),
            *(Route(path, self._page(path, handler), methods=[*methods]) for path, (handler, methods) in PAGES.items()),
            *(
                Route(api.PREFIX + one.path, self._call(one.path, one.handler), methods=[one.method])
                for one in api.ENDPOINTS
            ),
        ]
        self._app: ASGIApp = Starlette(
            routes=routes,
            exception_handlers={HTTPException: _unknown, ClientDisconnect: _aborted, ActorJobsError: _failed},
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    if name != "cache-control" or "/static/" not in scope["path"]:
                        headers[name] = value
            await send(message)

        if scope["type"] == "http" and "litestar_app" in scope:
            scope = _from_litestar(scope)
        await self._app(scope, receive, with_headers if scope["type"] == "http" else send)

    def close_streams(self) -> None:
        """End the connections of open pages, because the server stops. The pages connect again."""
        if self._site is not None:
            self._site.change_feed.is_closed = True

    def _open_site(self) -> AppState:
        """What needs the event loop, made at the first request."""
        if self._site is None:
            shared = QueryCache()
            self._site = AppState(
                cache=shared,
                runtime=self._runtime,
                templates=_templates(),
                redactors=RedactorRegistry(self._runtime),
                operations=Operations(self._runtime),
                change_feed=ChangeFeed(self._runtime, shared.invalidate_fresh),
                name=self._name,
                environment=self._environment,
                trace_url=self._trace_url,
            )
        return self._site

    async def _visit(self, request: Request, via: Via) -> RequestContext | None:
        """The request with its user. None if it is refused."""
        site, has_token = self._open_site(), parse_bearer_token(request) is not None
        # Who has signed in with a token means that user, also while logged in to the application.
        if self._sessions is not None and not has_token and (user := await self._sessions.user(request)):
            return RequestContext(state=site, request=request, user=user, has_session=True)
        for way in self._ways:
            if (user := await resolve_user(way, request)) is not None:
                return RequestContext(state=site, request=request, user=user)
        if has_token:
            await self._wrong_tokens.slow_down(request, via)
        return None

    def _page(self, path: str, handler: Handler) -> Callable[[Request], Awaitable[Response]]:
        """Answers with pages, also to errors."""

        async def answer(request: Request) -> Response:
            if request.method not in SAFE and not is_same_origin(request):
                return PlainTextResponse("a page of another site has sent this: nothing was done", 403)
            ctx = await self._visit(request, "dashboard")
            if ctx is None:
                return self._refused(request)
            shared, is_change = ctx.state.cache, request.method not in SAFE
            try:
                require(ctx.user, "view")
                require_path(ctx.user, path)
                if "hx-request" in request.headers and not is_change:
                    # An open page follows what happens. Others may be at the same place.
                    theme = request.cookies.get("actorjobs_theme")
                    name = f"{ctx.user} {ctx.has_session} {request.url} {theme} {ctx.render.zone}"
                    return await shared.fresh(name, partial(handler, ctx))
                with acting_as(ctx.user.name, via="dashboard"):
                    found = await handler(ctx)
                if is_change:
                    shared.invalidate_all()
                return found
            except ActorJobsError as error:
                return await ctx.render.page("problem.html", status=http_status(error), last_error=str(error))

        return answer

    def _call(self, path: str, handler: openapi.Handler) -> Callable[[Request], Awaitable[Response]]:
        """Answers with JSON, and with RFC 9457 problems to errors."""

        async def answer(request: Request) -> Response:
            if request.method not in SAFE and not is_same_origin(request):
                return api.problem_response(403, "a page of another site has sent this: nothing was done")
            ctx = await self._visit(request, "api")
            if ctx is None:
                return api.problem_response(401, "who are you? Send the header Authorization: Bearer TOKEN")
            try:
                if request.method in SAFE:
                    require(ctx.user, "view")
                require_path(ctx.user, path)
                with acting_as(ctx.user.name, via="api"):
                    return api.json_response(await handler(ctx))
            except ActorJobsError as error:
                return api.problem_response(http_status(error), str(error))

        return answer

    def _refused(self, request: Request, *, to: str | None = None, is_wrong: bool = False) -> Response:
        if self._sessions is None and self._login_url is None:
            return PlainTextResponse("you may not see this dashboard", 403)
        root = request.scope.get("root_path", "")
        is_lost = request.method not in SAFE and to is None  # a change, which has to be made again
        if to is None:
            asked = str(request.url) if request.method in SAFE else request.headers.get("referer", "")
            to = safe_redirect_path(request, urlunsplit(("", "", *urlsplit(asked)[2:]))) or f"{root}/"
        site = self._open_site()
        page = site.templates.get_template("signin.html")
        login = self._login_url and self._login_url.replace("{next}", quote(to, safe=""))
        ways = {"login": login, "has_tokens": self._sessions is not None}
        text = page.render(site=site, url=partial(_joined, root), to=to, is_wrong=is_wrong, is_lost=is_lost, **ways)
        answer = HTMLResponse(text, 401)
        answer.set_cookie(SAME_SITE, "1", path=root or "/", httponly=True, samesite="strict")
        return answer

    async def _sign_in(self, request: Request) -> Response:
        """Begin a session, with a cookie that scripts and other sites cannot use. The token comes from the form, or
        from the address that the command line has printed."""
        root = request.scope.get("root_path", "")
        try:
            form = parse_qs(request.url.query) if request.method in SAFE else await read_form(request)
        except TooLarge as error:
            return PlainTextResponse(str(error), 413)
        token, to = first(form, "token") or "", safe_redirect_path(request, first(form, "to")) or f"{root}/"
        if self._sessions is None or not token or not is_same_origin(request):
            return self._refused(request, to=to)
        session_id = await self._sessions.begin(request, token)
        if session_id is None:
            await self._wrong_tokens.slow_down(request, "dashboard")
            return self._refused(request, to=to, is_wrong=True)
        await self._sessions.end(request)  # the one that this browser had before
        answer, lifetime, is_safe = RedirectResponse(to, 303), int(self._lifetime), is_https(request)
        answer.set_cookie(
            COOKIE, session_id, lifetime, path=root or "/", httponly=True, samesite="strict", secure=is_safe
        )
        return answer

    async def _sign_out(self, request: Request) -> Response:
        if not is_same_origin(request):
            return PlainTextResponse("a page of another site has sent this: nothing was done", 403)
        if self._sessions is not None:
            await self._sessions.end(request)
        root = request.scope.get("root_path", "")
        answer = RedirectResponse(f"{root}/", 303)
        answer.delete_cookie(COOKIE, path=root or "/")
        return answer

    async def _live(self, ctx: RequestContext) -> Response:
        # nginx would collect the events, and send them when the stream ends.
        headers = {"x-accel-buffering": "no"}
        events = ctx.state.change_feed.stream(restricted=not ctx.user.scope.is_unrestricted)
        return StreamingResponse(events, media_type="text/event-stream", headers=headers)


def _from_litestar(scope: Scope) -> Scope:
    """Litestar cuts the prefix off the path without adding it to `root_path`, and appends a slash. Undo that."""
    root, whole = scope.get("root_path", ""), unquote(scope["raw_path"].decode("latin-1").partition("?")[0])
    whole = (whole if whole.startswith(root) else root + whole).rstrip("/")
    rest = scope["path"].rstrip("/")
    prefix = re.sub("/+", "/", whole).removesuffix(rest)
    return {**scope, "root_path": prefix, "path": prefix + (rest or "/")}


def _unknown(request: Request, error: Exception) -> Response:
    """There is no such page, or it does not take this method."""
    assert isinstance(error, HTTPException)
    if api.PREFIX in request.url.path:
        return api.problem_response(error.status_code, error.detail)
    return PlainTextResponse(error.detail, error.status_code, error.headers)


def _failed(request: Request, error: Exception) -> Response:
    """Nobody can say who makes the request, usually because the store does not answer. Strangers are not told why."""
    assert isinstance(error, ActorJobsError)
    logger.error("cannot tell who makes a request: %s", error)
    words = "cannot tell who you are at the moment: try again later. The log of the server says why"
    return api.problem_response(503, words) if api.PREFIX in request.url.path else PlainTextResponse(words, 503)


def _aborted(request: Request, _error: Exception) -> Response:
    """The client has hung up before its body was whole. Without this, the server logs a traceback."""
    logger.warning("a request to %a was aborted before its end: nothing was done", request.url.path[:200])
    return PlainTextResponse("the request was aborted", 400)


def _joined(root: str, path: str) -> str:
    return root + path


@cache
def _templates() -> Environment:
    """Everything that pages show is text, never markup."""
    loader = FileSystemLoader(DIRECTORY / "templates")
    environment = Environment(loader=loader, autoescape=True, undefined=StrictUndefined, trim_blocks=True)
    filters: dict[str, Any] = environment.filters
    for shown in (format_duration, text.count, text.plural, text.spelled, text.marked):
        filters[shown.__name__] = shown
    filters["json"], filters["json_line"] = text.json_text, text.json_line
    filters["ago"], filters["clock"], filters["moment"] = _ago, _clock, _moment
    names: dict[str, Any] = environment.globals
    names["term"] = term
    return environment


@pass_context
def _ago(page: Context, at: datetime | None) -> str:
    return text.ago(at, page["now"])


@pass_context
def _clock(page: Context, at: datetime, short: bool = False) -> str:
    return text.clock(at, page["now"], page["zone"], short=short)


@pass_context
def _moment(page: Context, at: datetime) -> str:
    return text.moment(at, page["zone"])
