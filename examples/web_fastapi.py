"""Accept orders with FastAPI and confirm them in a separate worker process.

Run each command in its own terminal. Start the app and the worker in this directory, so
that they share the default SQLite file:
    python web_fastapi.py
    actorjobs worker web_fastapi:runtime
    curl -X POST localhost:8000/orders -H 'x-tenant: acme' -H 'content-type: application/json' -d '{"number": 7}'
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import uvicorn
from fastapi import FastAPI, HTTPException, Request
from fastapi.requests import HTTPConnection
from fastapi.responses import JSONResponse
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.integrations.fastapi import TenantMiddleware, TraceMiddleware, lifespan
from actorjobs.telemetry.setup import configure


class Order(BaseModel):
    number: int
    seconds: float = 0.0


@aj.job("orders:confirm")
async def confirm(order: Order, ctx: aj.JobContext) -> str:
    await asyncio.sleep(order.seconds)  # Simulate a call to another service.
    return f"order {order.number} of {ctx.tenant} is confirmed"


def resolve_tenant(request: HTTPConnection) -> str | None:
    # This example trusts a header. In production, use the authenticated user's tenant.
    return request.headers.get("x-tenant")


runtime = aj.Runtime(jobs=[confirm])


@asynccontextmanager
async def app_lifespan(app: FastAPI) -> AsyncGenerator[None]:
    """Configure OpenTelemetry from `OTEL_*` variables for the runtime's lifetime."""
    async with configure(service_name="orders-web"), lifespan(runtime)(app):
        yield


app = FastAPI(lifespan=app_lifespan)
app.add_middleware(TenantMiddleware, resolve=resolve_tenant)
app.add_middleware(TraceMiddleware)


@app.exception_handler(aj.PayloadInvalid)
async def handle_errors(_request: Request, error: Exception) -> JSONResponse:
    """Reject values that pass validation but cannot be stored, such as huge integers."""
    return JSONResponse({"detail": str(error)}, status_code=422)


@app.post("/orders", status_code=202)
async def create_order(order: Order) -> dict[str, str]:
    run = await confirm.dispatch(order)
    return {"run": run.id}


@app.post("/orders/in-thread", status_code=202)
def create_order_in_thread(order: Order) -> dict[str, str]:
    """Dispatch from a `def` endpoint, whose thread inherits the tenant and trace."""
    return {"run": confirm.dispatch_sync(order).id}


@app.get("/runs/{run_id}")
async def get_run(run_id: str) -> dict[str, Any]:
    try:
        run = await runtime.runs.current(run_id)
    except (aj.RunNotFound, aj.PolicyDenied):  # Don't reveal that another tenant's run exists.
        raise HTTPException(404, f"Run {run_id} does not exist.") from None
    return {"state": run.state, "tenant": run.tenant, "trace": run.trace_id, "result": run.result}


if __name__ == "__main__":
    uvicorn.run(app, port=int(os.environ.get("PORT", "8000")))
