"""Render pages and redirects."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, tzinfo
from typing import Any, Final
from urllib.parse import unquote, urlencode

from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from actorjobs.web._auth.permissions import SAME_SITE, User
from actorjobs.web._data import Queries
from actorjobs.web._http import first, safe_redirect_path
from actorjobs.web._render.formatting import clock, parse_time_zone
from actorjobs.web._render.navigation import menu
from actorjobs.web._state import AppState

FORMS: Final = frozenset({"edit.html", "bulk.html", "job.html", "secrets.html"})
"""Pages with forms, which live updates must not replace."""


class Renderer:
    """The responses to one request, in the browser's time zone and theme."""

    def __init__(self, site: AppState, request: Request, data: Queries, user: User, *, has_session: bool) -> None:
        self._site = site
        self._request = request
        self._data = data
        self._user = user
        self._has_session = has_session

    @property
    def zone(self) -> tzinfo:
        """The browser's time zone, from its cookie."""
        return parse_time_zone(unquote(self._request.cookies.get("actorjobs_zone", "")))

    def clock(self, at: datetime, *, short: bool = False) -> str:
        """Format a time in the browser's time zone, without seconds if `short`."""
        return clock(at, datetime.now(UTC), self.zone, short=short)

    def url(self, path: str, **query: str | None) -> str:
        """Return the URL of a path, including the dashboard's mount prefix."""
        given = {name: value for name, value in query.items() if value is not None}
        root: str = self._request.scope.get("root_path", "")
        return root + path + (f"?{urlencode(given)}" if given else "")

    def to(self, path: str, **query: str | None) -> Response:
        """Redirect to a page after a change."""
        return RedirectResponse(self.url(path, **query), 303)

    def back(self, form: Mapping[str, Sequence[str]], path: str) -> Response:
        """Redirect to the page in the form's `back` field, or else to `path`."""
        return RedirectResponse(safe_redirect_path(self._request, first(form, "back")) or self.url(path), 303)

    async def page(self, template: str, *, status: int = 200, **context: Any) -> Response:
        """Render a template with the variables that all pages share."""
        path = self._request.url.path.removeprefix(self._request.scope.get("root_path", ""))
        theme = self._request.cookies.get("actorjobs_theme")
        known: dict[str, Any] = {
            "has_session": self._has_session,
            "site": self._site,
            "user": self._user,
            "url": self.url,
            "path": path,
            "here": self._request.url.path + (f"?{self._request.url.query}" if self._request.url.query else ""),
            "now": await self._data.now(),
            "zone": self.zone,
            "theme": theme if theme in ("light", "dark") else None,
            "is_live": status == 200 and template not in FORMS,
            "menu": await menu(self._user, self._data),
            "q": "",
            **context,
        }
        # Macros know nothing of a page, unless they are made for it.
        macros: Any = self._site.templates.get_template("macros.html").make_module(known)
        answer = HTMLResponse(self._site.templates.get_template(template).render(known, ui=macros), status)
        if SAME_SITE not in self._request.cookies:
            root = self._request.scope.get("root_path", "") or "/"
            answer.set_cookie(SAME_SITE, "1", path=root, httponly=True, samesite="strict")
        return answer
