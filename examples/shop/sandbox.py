# shop/sandbox.py
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from aiosmtpd.controller import Controller
from aiosmtpd.handlers import Debugging
from fastapi import FastAPI, Header, HTTPException

charges: dict[str, int] = {}  # cents, by idempotency key


@asynccontextmanager
async def mail_server(app: FastAPI) -> AsyncIterator[None]:
    server = Controller(Debugging(sys.stderr), hostname=os.environ.get("MAIL_HOST", "127.0.0.1"), port=8025)
    server.start()  # prints each email
    yield
    server.stop()


app = FastAPI(lifespan=mail_server)


@app.post("/charges")
async def charge(cents: int, idempotency_key: Annotated[str, Header()]) -> dict[str, int]:
    """Charge each key once, and simulate a lost response on its first request."""
    if idempotency_key not in charges:
        charges[idempotency_key] = cents
        print(f"BANK: charged {cents} cents", flush=True)
        raise HTTPException(503, "Simulated lost response")
    print("BANK: already charged", flush=True)
    return {"charged": charges[idempotency_key]}
