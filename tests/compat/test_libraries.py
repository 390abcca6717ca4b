"""The internals of third-party libraries that `actorjobs._compat` uses."""

# ruff: noqa: ASYNC100

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from contextvars import Context, copy_context
from typing import Annotated, Any

import anyio
import kombu
import pytest
from asgiref.local import Local
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from celery.schedules import crontab
from fastapi import Depends, FastAPI, Query
from flask import Flask
from opentelemetry import trace
from pydantic import Secret, SecretBytes, SecretStr, TypeAdapter

from actorjobs._codec.secret_fields import secret_fields
from actorjobs._compat import django as django_internals
from actorjobs._compat.anyio import is_shielded
from actorjobs._compat.celery import deliver, get_cron_field
from actorjobs._compat.changes import warn_incompatible
from actorjobs._compat.context_variables import SHARED_WITH_INLINE_HANDLERS
from actorjobs._compat.fastapi import EXIT_STACK_KEY, find_request_parameters
from actorjobs._compat.opentelemetry import LEGACY_SUPPRESSION_KEY, get_suppression_key
from tests.compat.support import run_python


async def test_anyio_shields() -> None:
    task: Any = asyncio.current_task()
    with anyio.CancelScope():
        assert not is_shielded(task)
        with anyio.CancelScope(shield=True), anyio.CancelScope():
            assert is_shielded(task)
    assert not is_shielded(task)


@pytest.mark.parametrize("change", ["attribute", "module"])
async def test_changed_internal_is_logged_once(
    change: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    task: Any = asyncio.current_task()
    with anyio.CancelScope(shield=True), monkeypatch.context() as patch:
        if change == "attribute":
            patch.delattr("anyio._backends._asyncio._task_states")
        else:
            patch.setattr("actorjobs._compat.anyio._BACKEND", "anyio._backends._moved")
        assert [is_shielded(task), is_shielded(task)] == [False, False]
    [message] = caplog.messages
    assert message.startswith("Unsupported version of anyio: a cancellation interrupts")
    warn_incompatible.cache_clear()


@pytest.mark.parametrize("kind", [SecretStr, SecretBytes, Secret[int]])
def test_pydantic_secrets(kind: Any) -> None:
    assert secret_fields(TypeAdapter(kind), exposed_only=True) == [()]


def test_opentelemetry_suppression_key() -> None:
    assert get_suppression_key() != LEGACY_SUPPRESSION_KEY


def test_context_variable_names() -> None:
    async def list_names() -> set[str]:
        with Flask("shop").app_context(), trace.use_span(trace.INVALID_SPAN):
            return {variable.name for variable in copy_context()}

    assert Context().run(async_to_sync(list_names)).issuperset(SHARED_WITH_INLINE_HANDLERS)


def test_celery_cron_fields() -> None:
    assert get_cron_field(crontab(day_of_week="*/2"), "day_of_week") == "*/2"


def test_kombu_delivery() -> None:
    received: list[Any] = []
    with kombu.Connection("memory://") as connection:
        channel: Any = connection.channel()
        channel.basic_consume("mail", True, received.append, "consumer")
        deliver(channel, "mail", {"body": b"text", "properties": {"delivery_tag": "1"}})
    assert [message.body for message in received] == [b"text"]


def test_asgiref_sync_caller() -> None:
    async def check() -> bool:
        return django_internals.has_sync_caller()

    assert async_to_sync(check)()
    assert not django_internals.has_sync_caller()


async def test_asgiref_locals() -> None:
    def read() -> tuple[str, bool]:
        django_internals.adopt_locals()
        return shared.language, hasattr(critical, "connection")

    shared = Local()
    shared.language = "de"
    critical = Local(thread_critical=True)
    critical.connection = object()
    assert await asyncio.to_thread(read) == ("de", False)


async def test_asgiref_thread_sensitive_context() -> None:
    assert not django_internals.is_in_thread_sensitive_context()
    async with ThreadSensitiveContext() as context:
        assert django_internals.is_in_thread_sensitive_context()
        assert django_internals.pop_executor(context) is None
        await sync_to_async(int)()
        executor = django_internals.pop_executor(context)
    assert executor is not None
    executor.shutdown()


@pytest.mark.slow
def test_django_blocks_and_task_results() -> None:
    code = """
        import django
        from django.conf import settings
        from django.db import connection, transaction
        from django.test import TestCase
        from actorjobs._compat.django import is_test_case_block, set_return_value

        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
        django.setup()
        TestCase.setUpClass()
        with transaction.atomic():
            print(*map(is_test_case_block, connection.atomic_blocks))

        from actorjobs.integrations.django._tasks.api import TaskResult, TaskResultStatus

        result = object.__new__(TaskResult)
        object.__setattr__(result, "status", TaskResultStatus.SUCCESSFUL)
        set_return_value(result, 42)
        print(result.return_value, hasattr(result, "__dict__"))
    """
    assert run_python(code) == ["True", "False", "42", "False"]


def get_page(number: Annotated[int, Query(alias="page")] = 1) -> int:
    return number


async def test_fastapi_routes() -> None:
    app = FastAPI()
    sent: list[Any] = []

    @app.get("/")
    async def endpoint(value: Annotated[int, Depends(get_page)]) -> int:
        return value

    async def send(message: Any) -> None:
        sent.append(message)

    route = app.routes[-1]
    assert find_request_parameters(route) == {"number", "page"}
    scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b"", "app": app}
    await route.handle(scope | {EXIT_STACK_KEY: AsyncExitStack()}, asyncio.Queue[Any]().get, send)
    assert sent[-1]["body"] == b"1"
