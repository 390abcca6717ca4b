"""Accept orders with Starlette and confirm them in the same process, per tenant.

Run `python examples/web_starlette.py`, then place an order from another terminal:
    curl -X POST localhost:8000/orders -H 'x-tenant: acme' -d '{"number": 7}'
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import uvicorn
from pydantic import BaseModel, ValidationError
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import HTTPConnection, Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import actorjobs as aj
from actorjobs.integrations.starlette import TenantMiddleware, TraceMiddleware
from actorjobs.telemetry.setup import configure


class Order(BaseModel):
    number: int
    seconds: float = 0.0


@aj.job("orders:confirm")
async def confirm(order: Order, ctx: aj.JobContext) -> str:
    await asyncio.sleep(order.seconds)  # Simulate a call to another service.
    return f"order {order.number} of {ctx.tenant} is confirmed"


async def create_order(request: Request) -> JSONResponse:
    run = await confirm.dispatch(Order.model_validate_json(await request.body()))
    return JSONResponse({"run": run.id}, status_code=202)


def create_order_in_thread(request: Request) -> JSONResponse:
    """Dispatch from a `def` endpoint, whose thread inherits the tenant and trace."""
    run = confirm.dispatch_sync(Order.model_validate(request.query_params))
    return JSONResponse({"run": run.id}, status_code=202)


async def get_run(request: Request) -> JSONResponse:
    run_id = request.path_params["id"]
    try:
        run = await runtime.runs.current(run_id)
    except (aj.RunNotFound, aj.PolicyDenied):  # Don't reveal that another tenant's run exists.
        return JSONResponse({"error": f"Run {run_id} does not exist."}, status_code=404)
    return JSONResponse({"state": run.state, "tenant": run.tenant, "trace": run.trace_id, "result": run.result})


def handle_errors(_request: Request, error: Exception) -> JSONResponse:
    """Report an invalid payload to the client."""
    return JSONResponse({"error": str(error)}, status_code=422)


def resolve_tenant(request: HTTPConnection) -> str | None:
    # This example trusts a header. In production, use the authenticated user's tenant.
    return request.headers.get("x-tenant")


runtime = aj.Runtime(jobs=[confirm])


@asynccontextmanager
async def app_lifespan(app: Starlette) -> AsyncGenerator[None]:
    """Configure OpenTelemetry from `OTEL_*` variables for the runtime's lifetime."""
    # The runtime comes last, so that handlers run only while everything before it is open.
    async with configure(service_name="orders-web"), runtime.when_reachable(embed=True):
        yield  # Without embed=True, the app only dispatches and needs separate workers.


app = Starlette(
    routes=[
        Route("/orders", create_order, methods=["POST"]),
        Route("/orders/in-thread", create_order_in_thread, methods=["POST"]),
        Route("/runs/{id}", get_run),
    ],
    lifespan=app_lifespan,
    exception_handlers={
        ValidationError: handle_errors,
        aj.PayloadInvalid: handle_errors,
    },
    middleware=[Middleware(TraceMiddleware), Middleware(TenantMiddleware, resolve=resolve_tenant)],
)

if __name__ == "__main__":
    uvicorn.run(app, port=int(os.environ.get("PORT", "8000")))
