"""The internals of database and broker drivers that `actorjobs._compat` uses."""

from __future__ import annotations

from contextvars import copy_context
from datetime import UTC, datetime
from typing import Any

import aiormq
import kombu
import pytest
from pamqp import frame
from pamqp.commands import Basic
from pamqp.exceptions import AMQPNotAllowed, UnmarshalingException
from pamqp.header import ContentHeader
from sqlalchemy import make_url
from sqlalchemy.dialects.mysql.asyncmy import MySQLDialect_asyncmy
from sqlalchemy.dialects.postgresql.asyncpg import PGDialect_asyncpg
from sqlalchemy.ext.asyncio import create_async_engine
from yarl import URL

from actorjobs._compat.amqp import UnreadableProperties, find_close_frame, is_own_connection
from actorjobs._compat.celery import get_list_name
from actorjobs._compat.databases import MySQLStartupMixin, PostgresStartupMixin, get_transport

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def test_sqlalchemy_has_the_overridden_methods() -> None:
    for mixin, dialect in (PostgresStartupMixin, PGDialect_asyncpg), (MySQLStartupMixin, MySQLDialect_asyncmy):
        assert {name for name in vars(mixin) if not name.startswith("__")} <= set(dir(dialect))
    assert hasattr(PGDialect_asyncpg, "_backslash_escapes")


@pytest.mark.quick_everywhere
async def test_transport(any_url: str) -> None:
    url = make_url(any_url)
    driver = "postgresql+asyncpg" if url.drivername.startswith("postgres") else "mysql+asyncmy"
    engine = create_async_engine(url.set(drivername=driver, query={}))
    async with engine.connect() as connection:
        transport = get_transport((await connection.get_raw_connection()).driver_connection)
        assert transport.get_extra_info("socket").getsockname() == transport.get_extra_info("sockname")
        assert not transport.is_closing()
    await engine.dispose()


def test_kombu_list_names(valkey_server: str) -> None:
    with kombu.Connection(valkey_server, transport_options={"sep": ":"}) as connection:
        channel = connection.channel()
        assert [get_list_name(channel, "mail", priority) for priority in (0, 4)] == ["mail", "mail:3"]


async def test_aiormq_close_frame(rabbitmq_server: str) -> None:
    with pytest.raises(aiormq.exceptions.InvalidFrameError) as raised:
        await aiormq.connect(URL(rabbitmq_server).with_path("/missing"))
    close = find_close_frame(raised.value)
    assert close is not None
    assert close.reply_code == AMQPNotAllowed.value


def decode_altered(properties: Basic.Properties, old: bytes, new: bytes) -> Any:
    """Decode properties that pamqp rejects, except on the library's own connections."""
    data = frame.marshal(ContentHeader(properties=properties), 1).replace(old, new)
    with pytest.raises((UnmarshalingException, ValueError, OverflowError, OSError)):
        frame.unmarshal(data)
    context = copy_context()
    context.run(is_own_connection.set, True)
    header = context.run(frame.unmarshal, data)[2]
    assert isinstance(header, ContentHeader)
    return header.properties


def test_pamqp_decodes_binary_strings() -> None:
    assert decode_altered(Basic.Properties(message_id="id"), b"id", b"i\xff").message_id == r"i\xff"


def test_pamqp_decodes_precise_timestamps() -> None:
    seconds = int(NOW.timestamp())
    properties = Basic.Properties(timestamp=NOW, headers={"at": NOW})
    decoded = decode_altered(properties, seconds.to_bytes(8), (seconds * 10**9).to_bytes(8))
    assert (decoded.timestamp, decoded.headers) == (NOW, {"at": NOW})


def test_pamqp_skips_unreadable_properties() -> None:
    decoded = decode_altered(Basic.Properties(headers={"key": "text"}), b"keyS", b"key?")
    assert isinstance(decoded, UnreadableProperties)
