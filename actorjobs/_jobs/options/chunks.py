"""The option that passes many runs to one call of a handler."""

from __future__ import annotations

from dataclasses import dataclass

from actorjobs._jobs.options.limits import By, check_by
from actorjobs._support.clock import Duration, seconds
from actorjobs._support.validation import check_integer, set_fields


@dataclass(frozen=True, slots=True, init=False)
class Chunk:
    """Settings for performing many runs of a job in one call of its handler.

    Runs are dispatched individually, and each keeps its own record, retries, and trace.
    The handler takes a list of payloads. It returns `None`, or a list with a result or
    an exception for each payload, in the same order. Limits, middleware, and the timeout
    apply to the call. See docs/jobs/chunks.md.

    Attributes:
        size: The maximum number of runs per call.
        wait: Seconds that a due run may wait for its chunk to fill.
        by: The selector that groups runs (see `By`), or `None`.

    Example:
        ```python
        @aj.job("events:insert", chunk=aj.Chunk(64, wait=0.02))
        async def insert(events: list[Event]) -> None:
            await warehouse.insert_many(events)


        await insert.dispatch(Event(name="signup"))
        ```
    """

    size: int
    wait: float
    by: By | None

    def __init__(self, size: int, *, wait: Duration = 0.0, by: By | None = "tenant") -> None:
        """Create the settings.

        Args:
            size: The maximum number of runs per call, from 1 to 1,000. A chunk also
                holds at most about 16 MiB of payloads.
            wait: The time that a due run may wait for its chunk to fill, up to 60
                seconds. A full chunk starts immediately.
            by: A selector whose value must be the same for all runs in a chunk, as must
                their tenant. Only `None` allows a chunk to mix tenants.

        Raises:
            InvalidOption: An argument has the wrong type or is out of range.
        """
        set_fields(
            self,
            size=check_integer(size, "size", low=1, high=1000),
            wait=seconds(wait, "wait", high=60),
            by=None if by is None else check_by(by),
        )
