"""The navigation menu and its badges."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from actorjobs._model.run import BatchState
from actorjobs.errors import ActorJobsError
from actorjobs.web._auth.permissions import User, get_scope
from actorjobs.web._data import Queries
from actorjobs.web._render.formatting import format_count


@dataclass(frozen=True, slots=True, kw_only=True)
class MenuItem:
    """A link in the menu. `severity` is the CSS class that colors the badge."""

    href: str
    label: str
    icon: str
    badge: str = ""
    severity: str = ""


async def build_menu(user: User, data: Queries) -> Sequence[Sequence[MenuItem]]:
    """Return the pages that the user can open, in groups."""
    scope = get_scope(user)
    dead_letters = paused_queues = paused_schedules = active_batches = 0
    with suppress(ActorJobsError):  # The page itself reports store errors.
        if scope.is_unrestricted:  # The counts cover all runs, so scoped users must not see them.
            dead_letters = sum(counts.dead_lettered for counts in (await data.backlog()).queues.values())
            paused_queues = sum(queue.is_paused for queue in await data.queues())
            paused_schedules = sum(schedule.is_paused for schedule in await data.schedules())
            active_batches = sum(batch.state in (BatchState.OPEN, BatchState.RUNNING) for batch in await data.batches())
    groups = [
        [
            MenuItem(href="/", label="Overview", icon="overview"),
            MenuItem(href="/runs", label="Runs", icon="runs"),
            MenuItem(href="/errors", label="Errors", icon="errors", badge=_format_badge(dead_letters), severity="bad"),
        ],
        [
            MenuItem(
                href="/queues",
                label="Queues",
                icon="queues",
                badge=_format_badge(paused_queues, " paused"),
                severity="warn",
            ),
            MenuItem(href="/workers", label="Workers", icon="workers"),
            MenuItem(href="/limits", label="Limits", icon="limits"),
        ],
        [
            MenuItem(href="/jobs", label="Jobs", icon="jobs"),
            MenuItem(
                href="/schedules",
                label="Schedules",
                icon="schedules",
                badge=_format_badge(paused_schedules, " paused"),
                severity="warn",
            ),
            MenuItem(href="/batches", label="Batches", icon="batches", badge=_format_badge(active_batches)),
            MenuItem(href="/audit", label="Audit log", icon="log"),
        ],
    ]
    hidden = {"/": not scope.is_unrestricted, "/audit": "audit" not in user.permissions}
    visible = (
        [item for item in group if scope.allows_path(item.href) and not hidden.get(item.href)] for group in groups
    )
    return [group for group in visible if group]


def _format_badge(count: int, suffix: str = "") -> str:
    return f"{format_count(count)}{suffix}" if count else ""
