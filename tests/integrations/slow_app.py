"""A server with one endpoint that dispatches after a delay.

Run it with `python -m tests.integrations.slow_app starlette|aiohttp`.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import uvicorn
from aiohttp import web
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

import actorjobs as aj
from actorjobs.integrations.aiohttp import cleanup_ctx
from actorjobs.integrations.starlette import lifespan

PORT = int(os.environ.get("PORT", "8000"))
IN_FLIGHT = Path("in-flight")
HOLD = Path("hold")


@aj.job("slow:echo")
async def echo(text: str) -> str:
    return text


async def dispatch_later(seconds: str) -> str:
    await asyncio.to_thread(IN_FLIGHT.touch)
    while await asyncio.to_thread(HOLD.exists):
        await asyncio.sleep(0.01)
    await asyncio.sleep(float(seconds))
    return (await echo.dispatch("late")).id


async def starlette_endpoint(request: Request) -> PlainTextResponse:
    return PlainTextResponse(await dispatch_later(request.query_params["seconds"]))


async def aiohttp_endpoint(request: web.Request) -> web.Response:
    return web.Response(text=await dispatch_later(request.query["seconds"]))


def main(framework: str) -> None:
    runtime = aj.Runtime(jobs=[echo])
    if framework == "starlette":
        app = Starlette(routes=[Route("/slow", starlette_endpoint)], lifespan=lifespan(runtime))
        uvicorn.run(app, port=PORT)
    else:
        server = web.Application()
        server.router.add_get("/slow", aiohttp_endpoint)
        server.cleanup_ctx.append(cleanup_ctx(runtime))
        web.run_app(server, port=PORT)


if __name__ == "__main__":
    main(sys.argv[1])
