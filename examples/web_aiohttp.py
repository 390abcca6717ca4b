"""Accept orders with aiohttp and confirm them in the same process, per tenant.

Run `python examples/web_aiohttp.py`, then place an order from another terminal:
    curl -X POST localhost:8000/orders -H 'x-tenant: acme' -d '{"number": 7}'
"""

import asyncio
import os
from collections.abc import AsyncIterator

from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import BaseModel, ValidationError

import actorjobs as aj
from actorjobs.integrations.aiohttp import cleanup_ctx, tenant_middleware, trace_middleware
from actorjobs.telemetry.setup import configure


class Order(BaseModel):
    number: int
    seconds: float = 0.0


@aj.job("orders:confirm")
async def confirm(order: Order, ctx: aj.JobContext) -> str:
    await asyncio.sleep(order.seconds)  # Simulate a call to another service.
    return f"order {order.number} of {ctx.tenant} is confirmed"


async def create_order(request: web.Request) -> web.Response:
    run = await confirm.dispatch(Order.model_validate_json(await request.read()))
    return web.json_response({"run": run.id}, status=202)


async def create_order_in_thread(request: web.Request) -> web.Response:
    """Dispatch from a thread, which inherits the request's tenant and trace."""
    run = await asyncio.to_thread(confirm.dispatch_sync, Order.model_validate_json(await request.read()))
    return web.json_response({"run": run.id}, status=202)


async def get_run(request: web.Request) -> web.Response:
    run_id = request.match_info["id"]
    try:
        run = await runtime.runs.current(run_id)
    except (aj.RunNotFound, aj.PolicyDenied):  # Don't reveal that another tenant's run exists.
        raise web.HTTPNotFound(text=f"Run {run_id} does not exist.") from None
    return web.json_response({"state": run.state, "tenant": run.tenant, "trace": run.trace_id, "result": run.result})


@web.middleware
async def handle_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Report an invalid payload to the client."""
    try:
        return await handler(request)
    except (ValidationError, aj.PayloadInvalid) as error:
        raise web.HTTPUnprocessableEntity(text=str(error)) from None


def resolve_tenant(request: web.Request) -> str | None:
    # This example trusts a header. In production, use the authenticated user's tenant.
    return request.headers.get("x-tenant")


async def telemetry(app: web.Application) -> AsyncIterator[None]:
    """Configure OpenTelemetry from `OTEL_*` variables for the runtime's lifetime."""
    async with configure(service_name="orders-web"):
        yield


runtime = aj.Runtime(jobs=[confirm])
app = web.Application(middlewares=[trace_middleware, tenant_middleware(resolve_tenant), handle_errors])
app.add_routes(
    [
        web.post("/orders", create_order),
        web.post("/orders/in-thread", create_order_in_thread),
        web.get("/runs/{id}", get_run),
    ]
)
# These start in order and stop in reverse. Without embed=True, the app only dispatches and needs separate workers.
app.cleanup_ctx.extend([telemetry, cleanup_ctx(runtime, embed=True)])

if __name__ == "__main__":
    web.run_app(app, port=int(os.environ.get("PORT", "8000")))
