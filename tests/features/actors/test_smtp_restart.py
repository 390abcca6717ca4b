"""Actors that hold connections to a real SMTP server, which restarts under a backlog."""

from __future__ import annotations

import asyncio
import smtplib
import threading
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import aiosmtplib
import pytest
from aiosmtpd.smtp import SMTP, Envelope, Session

import actorjobs as aj
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, until

SENDER = "shop@example.org"


class MailServer:
    def __init__(self) -> None:
        self.port = free_port()
        self.delivered: list[str] = []
        self.paused: list[str] = []
        """The recipients whose runs have sent their mail, and are waiting for `has_stopped`."""
        self.has_stopped = threading.Event()

    async def handle_DATA(self, server: SMTP, session: Session, envelope: Envelope) -> str:
        self.delivered += envelope.rcpt_tos
        return "250 OK"

    @asynccontextmanager
    async def serve(self) -> AsyncGenerator[None]:
        connections: list[SMTP] = []

        def connect() -> SMTP:
            connections.append(SMTP(self, hostname="localhost"))
            return connections[-1]

        async with await asyncio.get_running_loop().create_server(connect, "127.0.0.1", self.port):
            try:
                yield
            finally:
                for connection in connections:
                    if connection.transport is not None:
                        connection.transport.close()
        await until(lambda: all(connection.transport is None for connection in connections))

    def pause(self, to: str) -> None:
        """Hold the runs after the tenth mail, because a restart would fail a send in progress."""
        if len(self.delivered) >= 10:
            self.paused.append(to)
            self.has_stopped.wait(TIMEOUT_SECONDS)


class Mailer(aj.Actor):
    async def on_start(self) -> None:
        self.smtp = aiosmtplib.SMTP(
            hostname="127.0.0.1", port=self.app.port, local_hostname="localhost", timeout=TIMEOUT_SECONDS
        )
        await self.smtp.connect()

    async def is_alive(self) -> bool:
        return (await self.smtp.noop()).code == 250

    async def on_stop(self) -> None:
        self.smtp.close()

    async def send(self, to: str) -> None:
        await self.smtp.sendmail(SENDER, [to], "Hello")
        await asyncio.to_thread(self.app.pause, to)


class PlainMailer(aj.Actor):
    def on_start(self) -> None:
        self.smtp = smtplib.SMTP("127.0.0.1", self.app.port, "localhost", TIMEOUT_SECONDS)

    def is_alive(self) -> bool:
        return self.smtp.noop()[0] == 250

    def on_stop(self) -> None:
        self.smtp.close()


@aj.job("mail:async", retry=aj.Retry(attempts=1))
async def send_async(ctx: aj.JobContext, to: str) -> None:
    await ctx.actor(Mailer).send(to)


@aj.job("mail:def", retry=aj.Retry(attempts=1))
def send_plain(ctx: aj.JobContext[MailServer], to: str) -> None:
    ctx.actor(PlainMailer).smtp.sendmail(SENDER, [to], "Hello")
    ctx.app.pause(to)


@aj.job("mail:durable", retry=aj.Retry(attempts=1))
async def send_durable(ctx: aj.DurableContext, to: str) -> None:
    await ctx.step("send", ctx.actor(Mailer).send, to)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "kind"),
    [(send_async, Mailer), (send_plain, PlainMailer), (send_durable, Mailer)],
    ids=["async", "def", "durable"],
)
async def test_a_restart_of_the_server_costs_no_run(sqlite_url: str, job: Any, kind: type[aj.Actor]) -> None:
    server = MailServer()
    recipients = [f"user{number:02}@example.org" for number in range(60)]

    @asynccontextmanager
    async def context() -> AsyncGenerator[MailServer]:
        yield server

    queues = {"default": aj.Queue(4, actor=kind)}
    async with aj.Runtime(store=sqlite_url, jobs=[job], queues=queues, context=context) as runtime:
        async with server.serve():
            handles = [await job.dispatch(to) for to in recipients]
            await until(lambda: len(server.paused) == 4)
        server.has_stopped.set()
        await until(lambda: any(pool.unavailable_reason or pool.failed for pool in runtime.statistics().values()))
        async with server.serve():
            runs = [await runtime.runs.wait(handle.id, TIMEOUT_SECONDS) for handle in handles]
    assert [(run.state, run.failures) for run in runs] == [("succeeded", 0)] * 60
    assert sorted(server.delivered) == recipients
