"""The source code of a new job and its test."""

from __future__ import annotations

from string import Template

from actorjobs._model.cron import Cron

LINE_LENGTH = 88
"""The default of formatters. A longer line is split, with a trailing comma: then no formatter joins it again."""

MODULE = Template('''\
"""The job `$job`."""

import actorjobs as aj
from pydantic import BaseModel

NAME = "$job"
"""Stored with every run. If you rename the job, keep the old name in `aliases`."""


class Payload(BaseModel):
    """The payload of a run. Keep it small: ids, not documents."""

    reference: str


@aj.job(NAME, queue="$queue")
$handler
    """Do the work. If this raises an error, the run is retried."""
    ctx.log.info("attempt %d for %s", ctx.attempt, payload.reference)
    # Do the work here. The result is stored with the run.
    return f"done: {payload.reference}"


$dispatch
    """Create a run."""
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
"""Tests of the job `$job`."""

import pytest
from actorjobs.testing import RecordingDispatcher, fake_context

$imports


@pytest.mark.asyncio
async def test_dispatch_creates_a_run() -> None:
    with RecordingDispatcher() as recorded:
$ask
    payload = Payload(reference="r-1")
    recorded.assert_dispatched(NAME, payload, times=1, queue="$queue")


@pytest.mark.asyncio
async def test_the_job_returns_its_result() -> None:
    payload = Payload(reference="r-1")
$perform
    assert result == "done: r-1"
''')


def module_text(job: str, function: str, queue: str) -> str:
    """The module of the job."""
    parameters = ("payload: Payload", "ctx: aj.JobContext")
    return MODULE.substitute(
        job=job,
        queue=queue,
        handler=_call(f"async def {function}(", parameters, ") -> str:"),
        dispatch=_call(f"async def dispatch_{function}(", ("reference: str",), ") -> aj.RunHandle[str]:"),
        send=_call(f"    return await {function}.dispatch(", ("Payload(reference=reference)",), ")"),
    )


def schedule_text(function: str, cron: Cron) -> str:
    """What the module of a job has besides, if the job has a schedule."""
    return SCHEDULE.substitute(function=function, cron=cron.expression, tz=cron.tz)


def test_text(job: str, function: str, queue: str, import_name: str) -> str:
    """The test of the job in the module `import_name`."""
    names = ("NAME", "Payload", *sorted((f"dispatch_{function}", function)))
    plain = f"from {import_name} import {', '.join(names)}"
    return TEST.substitute(
        job=job,
        queue=queue,
        imports=plain if len(plain) <= LINE_LENGTH else _split(f"from {import_name} import (", names, ")"),
        ask=_call(f"        await dispatch_{function}(", ('"r-1"',), ")"),
        perform=_call(f"    result = await {function}(", ("payload", "fake_context()"), ")"),
    )


def _call(head: str, items: tuple[str, ...], tail: str) -> str:
    """`head`, the items and `tail` on one line if that is short enough."""
    line = f"{head}{', '.join(items)}{tail}"
    return line if len(line) <= LINE_LENGTH else _split(head, items, tail)


def _split(head: str, items: tuple[str, ...], tail: str) -> str:
    """The items on lines of their own, between `head` and `tail`."""
    indent = " " * (len(head) - len(head.lstrip()))
    return "\n".join((head, *(f"{indent}    {item}," for item in items), f"{indent}{tail}"))
