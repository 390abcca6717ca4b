"""Give a form that is submitted twice one effect, across all dashboard processes.

Each rendered form has a random token. A submission is that token with its user, URL and
values, so a form that is edited after going back is a new submission. The first request
claims it in the store, runs the handler, and settles the claim in one of three ways:

- A redirect is recorded, and every repeat gets the same redirect.
- Any other response, or an error without effect, releases the claim, so a repeat runs the
  handler. No page is ever stored, because it may reveal secrets.
- An error that may have had an effect is recorded as `UNKNOWN`, and repeats are refused.

The effect and the record are separate transactions. If an outage strikes between them, the
process keeps trying to settle the claim. If the process dies, the claim stays unsettled,
and a repeat is refused after a wait, because acting again could double the effect.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from hashlib import sha256
from typing import Any, Final, TypeVar

from starlette.responses import Response

from actorjobs._runtime.internals import get_store
from actorjobs._tasks import start_task
from actorjobs.errors import ActorJobsError, RunStateConflict, StoreUnavailable
from actorjobs.web._forms.fields import TOKEN_FIELD
from actorjobs.web._http import form_value
from actorjobs.web._request import RequestContext

T = TypeVar("T")

logger = logging.getLogger("actorjobs.dashboard")

UNKNOWN: Final = ""
"""The recorded location of a submission that may or may not have had its effect."""
UNKNOWN_MESSAGE: Final = "The change may have been applied. Check that before you submit the form again."
POLL_SECONDS: Final = 0.1
MAX_WAIT_SECONDS: Final = 30.0
"""How long a repeat waits for the result of the first request."""
RETRY_SECONDS: Final = 1.0
MAX_RETRIES: Final = 600

_tasks: set[asyncio.Task[Any]] = set()
"""The tasks that may outlive their requests. The event loop holds only weak references."""


def may_have_acted(error: Exception) -> bool:
    """Return whether a handler may have changed something before it raised this error."""
    if isinstance(error, StoreUnavailable):
        return error.may_have_committed
    return not isinstance(error, ActorJobsError)


async def submit_once(ctx: RequestContext, handle: Callable[[], Awaitable[Response]]) -> Response:
    """Run the handler of a POST request, unless the request is a repeat.

    A request without a token, such as a script's, always runs the handler.

    Returns:
        The handler's response, or the redirect that the first request got.

    Raises:
        RunStateConflict: The request is a repeat, and the first result is unknown.
    """
    form = await ctx.form()
    if form_value(form, TOKEN_FIELD) is None:
        return await handle()
    identity = [ctx.user.name, ctx.request.url.path, sorted(form.items())]
    digest = sha256(ascii(identity).encode()).hexdigest()
    # A double click aborts the first request, and some servers then cancel its task. The handler
    # must still finish and settle its claim, because the second request is waiting for the result.
    return await asyncio.shield(_detach(_act_or_wait(ctx, digest, handle)))


async def _act_or_wait(ctx: RequestContext, digest: str, handle: Callable[[], Awaitable[Response]]) -> Response:
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    while True:
        try:
            is_first, location = await get_store(ctx.runtime).submissions.claim(digest)
        except StoreUnavailable as error:
            error.may_have_committed = False  # At most the claim has, and then a repeat is refused.
            raise
        if is_first:
            return await _act(ctx, digest, handle)
        if location:
            return ctx.render.redirect_repeat(location)
        if location == UNKNOWN or time.monotonic() > deadline:
            raise RunStateConflict(f"This form was already submitted, but its result is unknown. {UNKNOWN_MESSAGE}")
        await asyncio.sleep(POLL_SECONDS)


async def _act(ctx: RequestContext, digest: str, handle: Callable[[], Awaitable[Response]]) -> Response:
    store = get_store(ctx.runtime).submissions
    location: str | None = UNKNOWN
    try:
        response = await handle()
        location = response.headers.get("location")
        return response
    except Exception as error:
        location = UNKNOWN if may_have_acted(error) else None
        raise
    finally:
        settle = partial(store.release, digest) if location is None else partial(store.record, digest, location)
        # During an outage, the user gets the response while the retries continue.
        await asyncio.wait([_detach(_keep_trying(settle))], timeout=RETRY_SECONDS)


async def _keep_trying(settle: Callable[[], Awaitable[None]]) -> None:
    for retries_left in range(MAX_RETRIES, -1, -1):
        try:
            await settle()
            return
        except ActorJobsError as error:
            if not retries_left or not isinstance(error, StoreUnavailable):
                logger.error("Cannot record the result of a form, so a repeat will be refused: %s", error)
                return
        await asyncio.sleep(RETRY_SECONDS)


def _detach(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    task = start_task(work)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task
