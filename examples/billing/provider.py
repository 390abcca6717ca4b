"""A local payment provider, which keeps its charges in memory.

It declines every card whose token starts with "declined". Like a real provider, it
repeats the first response for a known idempotency key, even if that was a decline, and
rejects a known key with different parameters.
"""

import os
from http import HTTPStatus
from typing import Any
from uuid import uuid4

from aiohttp import web


class Provider:
    def __init__(self) -> None:
        self.charges: dict[str, dict[str, Any]] = {}  # By idempotency key.

    async def create_charge(self, request: web.Request) -> web.Response:
        parameters = await request.json()
        key = request.headers.get("Idempotency-Key") or uuid4().hex
        if key not in self.charges:
            status = "declined" if parameters["card"].startswith("declined") else "succeeded"
            self.charges[key] = {"id": f"ch_{uuid4().hex}", "status": status, "parameters": parameters}
            print(f"Provider: {parameters['cents']} cents on {parameters['card']}: {status}", flush=True)

        charge = self.charges[key]
        if charge["parameters"] != parameters:
            raise web.HTTPBadRequest(text="This idempotency key was first used with different parameters.")
        if charge["status"] == "declined":
            return web.json_response(charge, status=HTTPStatus.PAYMENT_REQUIRED)
        return web.json_response(charge)

    async def list_charges(self, _request: web.Request) -> web.Response:
        return web.json_response(list(self.charges.values()))


def create_app() -> web.Application:
    provider = Provider()
    app = web.Application()
    app.router.add_post("/charges", provider.create_charge)
    app.router.add_get("/charges", provider.list_charges)
    return app


if __name__ == "__main__":
    web.run_app(create_app(), host="127.0.0.1", port=int(os.environ.get("PORT", "8001")))
