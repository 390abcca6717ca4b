"""Source code templates for a new job and its test."""

from __future__ import annotations

from string import Template

from actorjobs._model.cron import Cron

LINE_LENGTH = 88
"""The default line length of formatters.

Longer lines are split with a trailing comma, so that formatters do not rejoin them.
"""

MODULE = Template('''\
"""The `$job` job."""

import actorjobs as aj
from pydantic import BaseModel

NAME = "$job"
"""Stored with every run. A new name is a new job."""


class Payload(BaseModel):
    """The job's input. Keep it small by passing IDs instead of documents."""

    reference: str


@aj.job(NAME, queue="$queue")
$handler
    """Process the payload. If this raises an exception, the run is retried."""
    ctx.log.info("Attempt %d for %s", ctx.attempt, payload.reference)
    # Add your code here. The return value is stored with the run.
    return f"done: {payload.reference}"


$dispatch
    """Dispatch a run of this job."""
$send
''')

SCHEDULE = Template("""

${function}_schedule = aj.Schedule(
    NAME,
    job=$function,
    payload=Payload(reference="scheduled"),
    cron="$cron",
    tz="$tz",
)
""")

TEST = Template('''\
"""Tests for the `$job` job."""

import pytest
from actorjobs.testing import RecordingDispatcher, fake_context

$imports


@pytest.mark.asyncio
async def test_dispatch_creates_a_run() -> None:
    with RecordingDispatcher() as recorded:
$dispatch
    payload = Payload(reference="r-1")
    recorded.assert_dispatched(NAME, payload, times=1, queue="$queue")


@pytest.mark.asyncio
async def test_the_job_returns_its_result() -> None:
    payload = Payload(reference="r-1")
$perform
    assert result == "done: r-1"
''')


def render_module(job: str, function: str, queue: str) -> str:
    """Render the job's module."""
    parameters = ("payload: Payload", "ctx: aj.JobContext")
    return MODULE.substitute(
        job=job,
        queue=queue,
        handler=_format_call(f"async def {function}(", parameters, ") -> str:"),
        dispatch=_format_call(f"async def dispatch_{function}(", ("reference: str",), ") -> aj.RunHandle[str]:"),
        send=_format_call(f"    return await {function}.dispatch(", ("Payload(reference=reference)",), ")"),
    )


def render_schedule(function: str, cron: Cron) -> str:
    """Render the schedule that is appended to the job's module."""
    return SCHEDULE.substitute(function=function, cron=cron.expression, tz=cron.tz)


def render_test(job: str, function: str, queue: str, import_name: str) -> str:
    """Render the test module for the job defined in `import_name`."""
    names = ("NAME", "Payload", *sorted((f"dispatch_{function}", function)))
    single_line = f"from {import_name} import {', '.join(names)}"
    return TEST.substitute(
        job=job,
        queue=queue,
        imports=single_line
        if len(single_line) <= LINE_LENGTH
        else _format_multiline(f"from {import_name} import (", names, ")"),
        dispatch=_format_call(f"        await dispatch_{function}(", ('"r-1"',), ")"),
        perform=_format_call(f"    result = await {function}(", ("payload", "fake_context()"), ")"),
    )


def _format_call(head: str, items: tuple[str, ...], tail: str) -> str:
    """Join `head`, `items`, and `tail`, on one line if they fit."""
    line = f"{head}{', '.join(items)}{tail}"
    return line if len(line) <= LINE_LENGTH else _format_multiline(head, items, tail)


def _format_multiline(head: str, items: tuple[str, ...], tail: str) -> str:
    """Put each item on its own line between `head` and `tail`."""
    indent = " " * (len(head) - len(head.lstrip()))
    return "\n".join((head, *(f"{indent}    {item}," for item in items), f"{indent}{tail}"))
