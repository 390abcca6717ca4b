"""Show a form again after its submission has failed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TypeAlias
from urllib.parse import unquote

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match, Route

from actorjobs.errors import ActorJobsError
from actorjobs.web._auth.permissions import require_path
from actorjobs.web._forms.fields import ID_FIELD, TOKEN_FIELD, FormState, InvalidFields, PageForms, new_token
from actorjobs.web._forms.submissions import UNKNOWN_MESSAGE, may_have_acted
from actorjobs.web._http import describe_error, error_title, form_value, http_status, safe_redirect_path
from actorjobs.web._request import RequestContext

Pages: TypeAlias = Sequence[tuple[Route, Callable[[RequestContext], Awaitable[Response]]]]


async def show_failure(ctx: RequestContext, pages: Pages, path: str, error: ActorJobsError) -> Response:
    """Render the page that a form came from, with the form's values and errors.

    Returns:
        That page, or an error page if it can't be loaded or no longer has the form. After
        an outage, the error page has a button that repeats the submission.
    """
    form = await ctx.form()
    status = http_status(error)
    message = describe_error(error)
    resubmission = None
    if status == 503:
        resubmission = dict(form)
        if may_have_acted(error):
            message = f"{message} {UNKNOWN_MESSAGE}"
            resubmission[TOKEN_FIELD] = [new_token()]  # After this warning, the button must act.
    else:
        errors = dict(error.errors) if isinstance(error, InvalidFields) else {"": message}
        with suppress(ActorJobsError):
            if response := await _render_origin(ctx, pages, form, errors):
                response.status_code = status
                return response
    return await ctx.render.page(
        "error.html", status=status, title=error_title(path, error), error_message=message, resubmission=resubmission
    )


async def _render_origin(
    ctx: RequestContext, pages: Pages, form: Mapping[str, Sequence[str]], errors: dict[str, str]
) -> Response | None:
    form_id = form_value(form, ID_FIELD)
    url = safe_redirect_path(ctx.request, form_value(form, "back"))
    if form_id is None or url is None:
        return None
    path, _, query = url.partition("?")
    scope = {**ctx.request.scope, "method": "GET", "path": unquote(path), "query_string": query.encode()}
    for route, handler in pages:
        match, route_scope = route.matches(scope)
        if match is Match.FULL:
            require_path(ctx.user, route.path)
            failed = FormState(id=form_id, values=form, errors=errors)
            origin = RequestContext(
                state=ctx.state,
                request=Request({**scope, **route_scope}),
                user=ctx.user,
                has_session=ctx.has_session,
                forms=PageForms(failed),
            )
            response = await handler(origin)
            return response if failed.is_rendered else None
    return None
