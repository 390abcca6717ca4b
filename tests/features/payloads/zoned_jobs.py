"""Jobs that pass on a value with a named time zone and an unset field."""

from __future__ import annotations

from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

from pydantic import BaseModel

import actorjobs as aj


class Meeting(BaseModel):
    at: datetime
    room: str | None = None


MEETING = Meeting(at=datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin")))
AS_SENT = "2027-03-27T09:00:00+01:00 Europe/Berlin at"


def describe(meeting: Meeting) -> str:
    zone = getattr(meeting.at.tzinfo, "key", "fixed")
    return " ".join([meeting.at.isoformat(), zone, *sorted(meeting.model_fields_set)])


@aj.job("zones:echo")
async def echo(meeting: Meeting) -> Meeting:
    return meeting


@aj.job("zones:echo-sync")
def echo_sync(meeting: Meeting) -> Meeting:
    return meeting


@aj.job("zones:list")
async def to_list(meeting: Meeting) -> list[Meeting]:
    return [meeting]


@aj.job("zones:parameters")
async def describe_all(meetings: list[Meeting], own: datetime) -> list[str]:
    return [describe(meeting) for meeting in (*meetings, Meeting(at=own))]


class EchoJob(aj.Job[Meeting, Meeting]):
    name = "zones:class"

    async def perform(self, payload: Meeting, ctx: aj.JobContext) -> Meeting:
        return payload


@aj.job("zones:chunk", chunk=aj.Chunk(10))
async def echo_chunk(meetings: list[Meeting]) -> list[Meeting]:
    return meetings


@aj.job("zones:untyped")
async def echo_untyped(meeting: Meeting) -> Any:
    return meeting


@aj.job("zones:latest", unique=aj.Unique(["room"], while_="queued", on_conflict="replace"))
async def echo_latest(meeting: Meeting) -> Meeting:
    return meeting


async def follow(meeting: Meeting, ctx: aj.DurableContext) -> list[str]:
    async def load() -> Meeting:
        return meeting

    step = await ctx.step("load", load)
    child = await ctx.wait_for(await ctx.dispatch("child", echo, meeting))
    message = await ctx.wait_for("moved", Meeting)
    await ctx.sleep("replay", 0.01)
    return [describe(value) for value in (meeting, step, child, message)]


@aj.job("zones:durable")
async def durable(meeting: Meeting, ctx: aj.DurableContext) -> list[str]:
    return await follow(meeting, ctx)


@aj.job("zones:isolated-durable", isolation="process")
async def durable_isolated(meeting: Meeting, ctx: aj.DurableContext) -> list[str]:
    return await follow(meeting, ctx)


@aj.job("zones:isolated", isolation="process")
async def echo_isolated(meeting: Meeting) -> Meeting:
    return await (await echo.dispatch(meeting)).result()


@aj.job("zones:continue")
async def continue_once(meeting: Meeting, ctx: aj.DurableContext) -> Meeting:
    if meeting.room:
        raise aj.ContinueAsNew(Meeting(at=meeting.at))
    return meeting


JOBS = [echo, echo_sync, to_list, describe_all, EchoJob, echo_chunk, echo_untyped, echo_latest, durable, continue_once]
