"""A task and a job that are discovered because `tasks` imports this module."""

import actorjobs as aj
from actorjobs.integrations.django.runtime import runtime
from tests.integrations.django.errands.api import task


@task
def reindex() -> str:
    return "indexed"


@aj.job("errands:optimize")
async def optimize() -> int:
    """Use the runtime, whose import must not be circular."""
    return len(await runtime.runs.list())
