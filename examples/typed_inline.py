"""Run a typed job inline for development, record it in tests, or call it directly.

Usage: python examples/typed_inline.py
"""

import asyncio
from dataclasses import dataclass, field

from pydantic import BaseModel

import actorjobs as aj
from actorjobs.testing import InlineDispatcher, RecordingDispatcher, fake_context


class NewUser(BaseModel):
    email: str


@dataclass
class App:
    """The dependencies that handlers access through `ctx.app`."""

    outbox: list[str] = field(default_factory=list)


@aj.job("mail:welcome", retry=aj.Retry(attempts=3))
async def send_welcome(user: NewUser, ctx: aj.JobContext[App]) -> str:
    if "@" not in user.email:
        raise ValueError("invalid address")
    ctx.app.outbox.append(f"Welcome -> {user.email}")
    return user.email


async def sign_up(email: str) -> None:
    """Sign up a user. This code is the same whichever dispatcher is active."""
    await send_welcome.dispatch(NewUser(email=email))


async def main() -> None:
    app = App()
    failures: list[str] = []
    with InlineDispatcher(app=app, on_error=lambda error, job: failures.append(f"{job}: {error}")):
        await sign_up("ada@example.org")
        await sign_up("nowhere")
    print("inline:", app.outbox, failures)

    with RecordingDispatcher() as recorded:
        await sign_up("alan@example.org")
    recorded.assert_dispatched(send_welcome, NewUser(email="alan@example.org"), times=1)
    print("recorded:", [(dispatch.job, dispatch.payload) for dispatch in recorded.dispatches])

    ctx = fake_context(app=App())
    print("called directly:", await send_welcome(NewUser(email="grace@example.org"), ctx), ctx.app.outbox)


if __name__ == "__main__":
    asyncio.run(main())
