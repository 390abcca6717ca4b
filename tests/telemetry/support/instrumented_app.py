"""An aiohttp service and its jobs, which leave the SDK's setup to `opentelemetry-instrument`.

A request dispatches every job. Each job fails its first attempt.
"""

from __future__ import annotations

import logging
import sys

from aiohttp import web
from opentelemetry import baggage, trace
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.integrations.aiohttp import cleanup_ctx, tenant_middleware, trace_middleware

RETRY = aj.Retry(2, aj.Fixed(0))

logger = logging.getLogger("shop")


def work() -> None:
    ctx = aj.current_context()
    logger.warning("Working on %s for %s with plan %s", ctx.job, ctx.tenant, baggage.get_baggage("plan"))
    with trace.get_tracer("shop").start_as_current_span("smtp"):
        if ctx.attempt == 1:
            raise ConnectionError("SMTP is down")


@aj.job("async", retry=RETRY)
async def on_loop() -> None:
    work()


@aj.job("def", retry=RETRY)
def in_thread() -> None:
    work()


@aj.job("isolated", retry=RETRY, isolation="process")
def isolated() -> None:
    work()


@aj.job("durable", retry=RETRY)
async def durable(ctx: aj.DurableContext) -> None:
    work()


class Mail(BaseModel):
    pass


class ClassBased(aj.Job[Mail, None]):
    name = "class"
    retry = RETRY

    async def perform(self, payload: Mail, ctx: aj.JobContext) -> None:
        work()


FUNCTIONS = (on_loop, in_thread, isolated, durable)
runtime = aj.Runtime(jobs=[*FUNCTIONS, ClassBased])


async def sign_up(request: web.Request) -> web.Response:
    for job in FUNCTIONS:
        await job.dispatch()
    await ClassBased.dispatch(Mail())
    return web.Response()


if __name__ == "__main__":
    app = web.Application(middlewares=[trace_middleware, tenant_middleware(lambda request: request.query["tenant"])])
    app.cleanup_ctx.append(cleanup_ctx(runtime))
    app.router.add_get("/signup", sign_up)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]))
