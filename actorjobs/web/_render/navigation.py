"""The navigation menu and its badges."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from actorjobs._model.timing import ScheduleState
from actorjobs.errors import ActorJobsError
from actorjobs.web._auth.permissions import User, get_scope
from actorjobs.web._data import Queries
from actorjobs.web._render.formatting import format_count

MENU: Final = (
    {"/": ("Overview", "overview"), "/runs": ("Runs", "runs"), "/errors": ("Errors", "errors")},
    {
        "/queues": ("Queues", "queues"),
        "/tenants": ("Tenants", "tenants"),
        "/workers": ("Workers", "workers"),
        "/limits": ("Limits", "limits"),
    },
    {
        "/jobs": ("Jobs", "jobs"),
        "/schedules": ("Schedules", "schedules"),
        "/batches": ("Batches", "batches"),
        "/audit": ("Audit log", "log"),
    },
)
"""The label and icon of each page, in groups."""


def build_menu(user: User) -> list[list[tuple[str, str, str]]]:
    """Return the path, label and icon of the pages that the user can open, in groups."""
    scope = get_scope(user)
    hidden = {"/": not scope.is_unrestricted, "/audit": "audit" not in user.permissions}
    menu: list[list[tuple[str, str, str]]] = []
    for group in MENU:
        pages: list[tuple[str, str, str]] = []
        for path, (label, icon) in group.items():
            if "view" in user.permissions and scope.allows_path(path) and not hidden.get(path):
                pages.append((path, label, icon))
        if pages:
            menu.append(pages)
    return menu


async def load_badges(user: User, data: Queries) -> dict[str, tuple[str, str]]:
    """Return the text and CSS class of each badge, by the path of its page."""
    badges: dict[str, tuple[int, str, str]] = {}
    with suppress(ActorJobsError):  # The page itself reports store errors.
        if "view" in user.permissions and get_scope(user).is_unrestricted:  # The counts cover all runs.
            badges["/errors"] = await data.count_dead_letters(), "", "bad"
            badges["/queues"] = sum(queue.is_paused for queue in await data.queues()), " paused", "warn"
            paused = sum(schedule.state is ScheduleState.PAUSED for schedule in await data.schedules())
            badges["/schedules"] = paused, " paused", "warn"
            badges["/batches"] = await data.count_unfinished_batches(), "", ""
    return {path: (format_count(count) + suffix, style) for path, (count, suffix, style) in badges.items() if count}
