"""What stands around every page: the other pages, with what needs somebody there."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from actorjobs._model.run import BatchState
from actorjobs.errors import ActorJobsError
from actorjobs.web._auth.permissions import User
from actorjobs.web._data import Queries
from actorjobs.web._render.formatting import count


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A page in the menu. `number` says in short what is there, and `kind` how bad that is."""

    place: str
    label: str
    icon: str
    number: str = ""
    kind: str = ""


async def menu(user: User, data: Queries) -> Sequence[Sequence[Entry]]:
    """The pages that this user can open, in groups."""
    scope, runs = user.scope, Entry(place="/runs", label="Runs", icon="runs")
    dead = paused = schedules = batches = 0
    with suppress(ActorJobsError):  # the page itself says what is wrong
        if scope.is_unrestricted:  # these numbers are of all runs
            dead = sum(one.dead_lettered for one in (await data.backlog()).queues.values())
            paused = sum(one.is_paused for one in await data.queues())
            schedules = sum(one.is_paused for one in await data.schedules())
            batches = sum(one.state in (BatchState.OPEN, BatchState.RUNNING) for one in await data.batches())
    groups = [
        [
            Entry(place="/", label="Overview", icon="overview"),
            runs,
            Entry(place="/errors", label="Errors", icon="errors", number=_some(dead), kind="bad"),
        ],
        [
            Entry(place="/queues", label="Queues", icon="queues", number=_some(paused, " paused"), kind="warn"),
            Entry(place="/workers", label="Workers", icon="workers"),
            Entry(place="/limits", label="Limits", icon="limits"),
        ],
        [
            Entry(place="/jobs", label="Jobs", icon="jobs"),
            Entry(
                place="/schedules", label="Schedules", icon="schedules", number=_some(schedules, " paused"), kind="warn"
            ),
            Entry(place="/batches", label="Batches", icon="batches", number=_some(batches)),
            Entry(place="/audit", label="Log", icon="log"),
        ],
    ]
    hidden = {"/": not scope.is_unrestricted, "/audit": "audit" not in user.permissions}
    shown = ([one for one in group if scope.allows_path(one.place) and not hidden.get(one.place)] for group in groups)
    return [group for group in shown if group]


def _some(number: int, what: str = "") -> str:
    return f"{count(number)}{what}" if number else ""
