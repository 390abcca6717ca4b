"""The round trips to open a client, including the login and the preparation of statements."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress

from sqlalchemy.engine import make_url

import actorjobs as aj


@aj.job("startup:plain")
async def plain() -> None: ...


@aj.job("startup:unique", unique=aj.Unique())
async def unique(n: int) -> None: ...


async def test_client_opens_in_fourteen_round_trips(any_url: str) -> None:
    url = make_url(any_url)
    requests: list[bytes] = []
    is_answered = True

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_request: bool) -> None:
        nonlocal is_answered
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                if is_request and is_answered:
                    requests.append(data[:60])
                is_answered = not is_request
                writer.write(data)

    async def connect(from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        from_server, server = await asyncio.open_connection(url.host, url.port)
        tasks.create_task(forward(from_client, server, is_request=True))
        tasks.create_task(forward(from_server, client, is_request=False))

    async with asyncio.TaskGroup() as tasks, await asyncio.start_server(connect, "127.0.0.1", 0) as proxy:
        proxied = url.set(host="127.0.0.1", port=proxy.sockets[0].getsockname()[1])
        async with aj.Runtime(store=proxied.render_as_string(hide_password=False), jobs=[plain, unique]).client():
            round_trips = len(requests)
    print(f"{round_trips} round trips")
    assert 0 < round_trips <= 14, requests
