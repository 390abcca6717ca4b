"""The demo application: two jobs, their clients, and the runtime."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import date
from http import HTTPStatus
from typing import Literal

import aiosmtplib
import httpx
from pydantic import BaseModel, EmailStr, Field

import actorjobs as aj

Plan = Literal["free", "team"]

SENDER = "hello@example.org"


class Signup(BaseModel):
    """One row of the signup file."""

    email: EmailStr
    name: str = Field(min_length=1, max_length=200)
    plan: Plan
    signed_up: date


class Notice(BaseModel):
    """The webhook payload that notifies a team of a signup."""

    email: EmailStr
    plan: Plan


@dataclass(frozen=True)
class DemoContext:
    """The resources that the jobs use to reach the SMTP server and the web server."""

    smtp_port: int
    web: httpx.AsyncClient


class Mailer(aj.Actor):
    """An actor that keeps its SMTP connection open between runs."""

    async def on_start(self) -> None:
        self.smtp = aiosmtplib.SMTP(
            hostname="127.0.0.1", port=self.app.smtp_port, local_hostname="localhost", start_tls=False
        )
        await self.smtp.connect()

    async def is_alive(self) -> bool:
        return self.smtp.is_connected

    async def on_stop(self) -> None:
        self.smtp.close()


QUEUES = {"mail": aj.Queue(concurrency=20, actor=Mailer), "webhooks": aj.Queue(concurrency=10)}


# A greylisting SMTP server rejects the first delivery, so retry until it accepts.
@aj.job("signup:welcome", queue="mail", retry=aj.Retry(attempts=6, backoff=aj.Exponential(3, cap=4)), timeout=20)
async def welcome(signup: Signup, ctx: aj.JobContext[DemoContext]) -> str:
    headers = f"From: {SENDER}\nTo: {signup.email}\nSubject: Welcome\nContent-Type: text/plain; charset=utf-8"
    message = f"{headers}\n\nWelcome, {signup.name}.\n".encode()
    smtp = ctx.actor(Mailer).smtp
    _, reply = await smtp.sendmail(SENDER, [signup.email], message, mail_options=["SMTPUTF8", "BODY=8BITMIME"])
    if signup.plan == "team":
        await ctx.dispatch(deliver, Notice(email=signup.email, plan=signup.plan))
    return reply


# In production the delays would be 100 times longer: Custom(10, 30, 120, 300, 900).
@aj.job(
    "webhook:deliver", queue="webhooks", retry=aj.Retry(attempts=8, backoff=aj.Custom(0.1, 0.3, 1.2, 3, 9)), timeout=20
)
async def deliver(notice: Notice, ctx: aj.JobContext[DemoContext]) -> int:
    headers = {"Idempotency-Key": ctx.run_id}
    response = await ctx.app.web.post("/hooks/signup", json=notice.model_dump(), headers=headers)
    if response.status_code == HTTPStatus.GONE:
        raise aj.Fail(f"{notice.email} has unsubscribed (HTTP 410).")
    if response.is_error:
        raise ConnectionError(f"The endpoint returned HTTP {response.status_code}.")
    return response.status_code


def make_runtime(*, namespace: str, store: str | None, smtp_port: int, web_port: int) -> aj.Runtime:
    """Create the demo's runtime. If `store` is `None`, use the configured store."""

    @asynccontextmanager
    async def services() -> AsyncGenerator[DemoContext]:
        async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{web_port}", timeout=10, trust_env=False) as web:
            yield DemoContext(smtp_port=smtp_port, web=web)

    return aj.Runtime(
        store=store,
        namespace=namespace,
        jobs=[welcome, deliver],
        queues=QUEUES,
        context=services,
    )
