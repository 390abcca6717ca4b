"""Run the service, a worker, and the payment provider in one process, and bill three customers."""

import os
from collections.abc import AsyncIterator
from datetime import datetime

from aiohttp import web

from billing import provider, service
from billing.service import Subscription

HOST = "127.0.0.1"
PORT = int(os.environ.get("PORT", "8000"))
SUBSCRIPTIONS = [
    Subscription(tenant="acme", customer="ada", cents=1900, cards=["visa-ada"]),
    Subscription(tenant="acme", customer="alan", cents=4900, cards=["declined-alan", "visa-alan"]),
    Subscription(tenant="globex", customer="grace", cents=9900, cards=["declined-grace"]),
]


async def serve_provider(_app: web.Application) -> AsyncIterator[None]:
    runner = web.AppRunner(provider.create_app())
    await runner.setup()
    await web.TCPSite(runner, HOST, PORT + 1).start()
    yield
    await runner.cleanup()


async def bill_customers(_app: web.Application) -> None:
    async with service.open_session() as session, session.begin():
        for subscription in SUBSCRIPTIONS:
            await session.merge(subscription)
    handle = await service.runtime.schedules.run_now(service.monthly.name)
    month = datetime.fromisoformat((await handle.run()).meta["tick"]).strftime("%Y-%m")
    print(f"Try: curl {HOST}:{PORT}/customers/alan/invoices/{month} -H 'X-Tenant: acme'", flush=True)


os.environ["PROVIDER_URL"] = f"http://{HOST}:{PORT + 1}"
app = service.create_app(embed=True)
app.cleanup_ctx.insert(0, serve_provider)  # The provider starts before the worker, and stops after it.
app.on_startup.append(bill_customers)
web.run_app(app, host=HOST, port=PORT)
