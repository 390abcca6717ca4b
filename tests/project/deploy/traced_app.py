"""A worker that produces spans for every table of the traces dashboard, and prints its run IDs."""

import asyncio
import json

import actorjobs as aj
from actorjobs.telemetry.setup import configure


@aj.job("check:fail.once", queue="check.eu", retry=aj.Retry(2, aj.Fixed(0.05)))
async def fail_once(ctx: aj.JobContext) -> None:
    if ctx.attempt == 1:
        raise ConnectionError("The provider is down.")


@aj.job("check:fail", queue="check.eu", retry=aj.Retry(1))
async def fail() -> None:
    raise ConnectionError("The provider is down.")


@aj.job("check:snooze", queue="check.eu")
async def snooze(ctx: aj.JobContext) -> None:
    if ctx.attempt == 1:
        raise aj.Snooze(0.05)


async def main() -> None:
    async with configure(service_name="check"), aj.Runtime(jobs=[fail_once, fail, snooze]):
        runs = {
            "retried": await fail_once.options(delay=0.05).dispatch(),  # The delay makes the attempt a root span.
            "dead": await fail.options(tenant="acme.eu").dispatch(),
            "snoozed": await snooze.dispatch(),
        }
        await asyncio.gather(*(run.result() for run in runs.values()), return_exceptions=True)
    print(json.dumps({name: run.id for name, run in runs.items()}))


if __name__ == "__main__":
    asyncio.run(main())
