"""The context that every page and API endpoint receives."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from starlette.requests import Request

from actorjobs.web._auth.permissions import User
from actorjobs.web._data import Queries
from actorjobs.web._http import form_of
from actorjobs.web._render.redaction import Redactor
from actorjobs.web._render.responses import Renderer
from actorjobs.web._search import RunSearch
from actorjobs.web._site import Site


class Visit:
    """An authenticated request, with helpers that are bound to its user.

    `has_session` is true if the user signed in to the dashboard and can sign out.
    """

    def __init__(self, *, site: Site, request: Request, user: User, has_session: bool = False) -> None:
        self.site = site
        self.runtime = site.runtime
        self.request = request
        self.user = user
        self.has_session = has_session
        self.data = Queries(site.runtime, site.shared, user.scope)
        self.redactor = Redactor(site, self.data, user)
        self.search = RunSearch(site, self.data, self.redactor, user)
        self.render = Renderer(site, request, self.data, user, has_session=has_session)

    def query(self, name: str, default: str = "") -> str:
        """Return a query parameter."""
        return self.request.query_params.get(name, default)

    async def form(self) -> Mapping[str, Sequence[str]]:
        """Parse the form in the request body."""
        return await form_of(self.request)
