"""Send a welcome email from a class-based job with an injected mailer.

Usage: python examples/welcome_mail.py
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from pydantic import BaseModel, Field

import actorjobs as aj


class Welcome(BaseModel):  # Producers can import this model to build the payload.
    email: str
    title: str = Field(min_length=3)


class Mailer:
    """A dependency that the runtime provides to handlers as `ctx.app`."""

    def __init__(self) -> None:
        self.sent: list[str] = []

    async def deliver(self, to: str, title: str) -> None:
        self.sent.append(f"{title} -> {to}")


class WelcomeMail(aj.Job[Welcome, None, Mailer | None]):
    name = "mail:welcome"
    queue = "mail"
    retries = 1  # In addition to the first attempt.
    retry_delay = 0.1

    async def perform(self, payload: Welcome, ctx: aj.JobContext[Mailer | None]) -> None:
        if ctx.app is None:
            raise aj.errors.ContextMissing("WelcomeMail needs a mailer. Pass context= to the runtime.")
        await ctx.app.deliver(payload.email, payload.title)
        ctx.log.info("welcomed %s", payload.email)


@asynccontextmanager
async def open_mailer() -> AsyncIterator[Mailer]:
    yield Mailer()


async def main() -> None:
    async with aj.Runtime(jobs=[WelcomeMail], context=open_mailer) as runtime:
        run = await WelcomeMail.dispatch(Welcome(email="ada@example.org", title="Hello"))
        await run.result(timeout=60)
        print("sent:", (await runtime.runs.get(run.id)).state)

        envelope = WelcomeMail.schedule(Welcome(email="alan@example.org", title="Hello"), delay=0.2)
        print("not sent yet, but validated and traced:", envelope.trace_id is not None)
        print("sent later:", (await (await runtime.dispatch(envelope)).result(timeout=60)) is None)

        try:
            await WelcomeMail.dispatch(Welcome.model_construct(email="x@example.org", title="Hi"))
        except aj.PayloadInvalid as error:
            print("rejected before dispatch:", error)

    async with aj.Runtime(jobs=[WelcomeMail], namespace="no-mailer"):
        run = await WelcomeMail.dispatch(Welcome(email="bob@example.org", title="Hello"))
        try:
            await run.result(timeout=60)
        except aj.RunFailed as error:
            print("without a mailer:", error)


if __name__ == "__main__":
    asyncio.run(main())
