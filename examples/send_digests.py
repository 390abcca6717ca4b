"""Send one digest per reader, using unique runs, actors and payload versions.

Usage: python examples/send_digests.py
"""

import asyncio
from datetime import UTC, datetime
from typing import Any

from pydantic import BaseModel

import actorjobs as aj


class Digest(BaseModel):
    email: str
    mentions: int


class Mailer(aj.Actor):
    """A fake SMTP connection. Each of the queue's actors keeps one open between runs."""

    opened = 0

    async def on_start(self) -> None:
        type(self).opened += 1
        self.sent = 0

    async def send(self, to: str, mentions: int) -> int:
        self.sent += 1
        if mentions < 0:
            raise ConnectionError("421 Closing connection")
        return self.sent


def upcast(payload: dict[str, Any], version: int) -> dict[str, Any]:
    """Convert a version 1 payload, which listed the mentions instead of counting them."""
    return {"email": payload["email"], "mentions": len(payload["mentions"])}


# Every mention dispatches a digest with a one-minute delay, replacing the one that is waiting.
@aj.job(
    "mail:digest",
    queue="smtp",
    unique=aj.Unique(("email",), while_="queued", on_conflict="replace"),
    version=2,
    upcast=upcast,
    retry=aj.Retry(attempts=2, backoff=aj.Fixed(0.1)),
)
async def send_digest(payload: Digest, ctx: aj.JobContext) -> str:
    mailer = ctx.actor(Mailer)
    try:
        number = await mailer.send(payload.email, payload.mentions if ctx.attempt == 1 else 0)
    except ConnectionError as error:
        raise aj.RestartActor("The connection was closed.") from error
    return f"{payload.email}: {payload.mentions} mentions, email {number} on this connection"


async def main() -> None:
    async with aj.Runtime(jobs=[send_digest], queues={"smtp": aj.Queue(concurrency=1, actor=Mailer)}) as runtime:
        runs = [await send_digest.dispatch(Digest(email="ada@x.org", mentions=n), delay=60) for n in range(1, 6)]
        print("five requests, one run:", len({handle.id for handle in runs}) == 1)
        await runtime.runs.reschedule(runs[-1].id, datetime.now(UTC))  # Skip the delay.
        print(await runs[-1].result(timeout=60))

        old = aj.Envelope(
            job="mail:digest", version=1, queue="smtp", payload={"email": "alan@x.org", "mentions": ["a", "b"]}
        )
        print(await (await runtime.dispatch(old)).result(timeout=60))

        print(await (await send_digest.dispatch(Digest(email="bob@x.org", mentions=-1))).result(timeout=60))
        print("connections opened:", Mailer.opened)


asyncio.run(main())
