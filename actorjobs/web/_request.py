"""The context that every page and API endpoint receives."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from starlette.requests import Request

from actorjobs._model.principal import Via
from actorjobs.web._auth.permissions import User, get_scope
from actorjobs.web._cache import RequestCache
from actorjobs.web._data import AppState, Queries
from actorjobs.web._http import read_form
from actorjobs.web._render.form_state import PageForms
from actorjobs.web._render.redaction import UserRedactor
from actorjobs.web._render.responses import Renderer
from actorjobs.web._search import RunSearch


class RequestContext:
    """An authenticated request, with helpers that are bound to its user.

    `has_session` is true if the user signed in to the dashboard and can sign out. `forms`
    has the failed form, if the page is rendered to show it again. `zone` is the time zone
    of typed times, or `None` for the API, which ignores the browser's.
    """

    def __init__(
        self,
        *,
        state: AppState,
        request: Request,
        user: User,
        via: Via,
        has_session: bool = False,
        forms: PageForms | None = None,
    ) -> None:
        self.state = state
        self.runtime = state.runtime
        self.request = request
        self.user = user
        self.scope = get_scope(user)
        self.has_session = has_session
        self.data = Queries(state.runtime, RequestCache(state.cache), self.scope)
        self.redactor = UserRedactor(state, self.data, user)
        self.forms = forms or PageForms()
        self.render = Renderer(state, request, self.data, user, has_session=has_session, forms=self.forms)
        self.zone = None if via == "api" else self.render.zone
        self.search = RunSearch(state, self.data, self.redactor, user, self.zone)
        self._form: Mapping[str, Sequence[str]] | None = None

    def query(self, name: str, default: str = "") -> str:
        """Return a query parameter."""
        return self.request.query_params.get(name, default)

    def query_as_form(self) -> Mapping[str, Sequence[str]]:
        """Return the query parameters in the shape of a form."""
        return {name: self.request.query_params.getlist(name) for name in self.request.query_params}

    async def form(self) -> Mapping[str, Sequence[str]]:
        """Return the form in the request body, which is read only once."""
        if self._form is None:
            self._form = await read_form(self.request)
        return self._form
