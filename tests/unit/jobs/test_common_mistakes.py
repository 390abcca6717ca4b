"""Tests that the errors for common mistakes show the correct form."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs.integrations.aiohttp import tenant_middleware
from actorjobs.integrations.starlette import TenantMiddleware

job: Any = aj.job


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)


class Report(BaseModel):
    pass


class ReportJob(aj.Job[Report, None]):
    async def perform(self, payload: Report, ctx: aj.JobContext) -> None: ...


def takes_id(user_id: int) -> None: ...
def takes_user(user: User) -> None: ...
def takes_users(users: list[User] | None) -> None: ...
def takes_untyped_context(ctx) -> None: ...
def takes_context_last(user_id: int, ctx: aj.JobContext) -> None: ...


@pytest.mark.parametrize(
    ("handler", "options", "expected"),
    [
        (takes_id, {"cron": "0 8 * * *"}, r"schedules=\[Schedule\("),
        (takes_id, {"backoff": 0.5}, r"retry=Retry\(attempts=4, backoff=Fixed\(.*retry_delay=0.5"),
        (takes_id, {"schedule": "@daily"}, r"schedules=\[Schedule\("),
        (takes_id, {"concurrency": 3}, r"limits=Concurrency\("),
        (takes_untyped_context, {}, r"ctx: JobContext"),
        (takes_user, {}, r"User is not supported.*pass its ID"),
        (takes_users, {}, r"User is not supported.*pass its ID"),
        (takes_context_last, {}, r"\(ctx: JobContext, user_id: int\)"),
    ],
)
def test_invalid_job(handler: Any, options: dict[str, Any], expected: str) -> None:
    with pytest.raises(aj.InvalidOption, match=expected) as error:
        job("users:sync", **options)(handler)
    assert "arbitrary_types_allowed" not in str(error.value)


def test_cron_on_a_class_points_to_schedule() -> None:
    with pytest.raises(aj.InvalidOption, match=r"Schedule\("):
        type("Daily", (ReportJob,), {"name": "reports:daily", "cron": "0 8 * * *"})
    with pytest.raises(aj.InvalidOption, match=r"Schedule\("):
        type("Daily", (ReportJob,), {"name": "reports:daily"}, cron="0 8 * * *")


def test_cron_can_be_a_constructor_argument() -> None:
    class Preview(ReportJob):
        name = "reports:preview"
        cron: str = "0 8 * * *"

    assert Preview().cron == "0 8 * * *"


def test_number_as_backoff() -> None:
    backoff: Any = 0.5
    with pytest.raises(aj.InvalidOption, match=r"backoff=Fixed\(0.5\)"):
        aj.Retry(backoff=backoff)


def test_missing_job_name() -> None:
    with pytest.raises(TypeError, match=r"@job\('category:action'"):
        job(retries=3)


@pytest.mark.parametrize("middleware", [TenantMiddleware, tenant_middleware])
def test_header_on_the_tenant_middleware(middleware: Any) -> None:
    with pytest.raises(TypeError, match=r"'header'.*resolve=lambda request"):
        middleware(header="X-Tenant")


def test_header_name_as_the_resolver() -> None:
    header: Any = "X-Tenant"
    with pytest.raises(TypeError, match="resolve=lambda request"):
        tenant_middleware(header)
    with pytest.raises(TypeError, match="resolve=lambda request"):
        TenantMiddleware(Starlette(), header)


def test_get_run_points_to_runs_get() -> None:
    runtime: Any = aj.Runtime()
    with pytest.raises(AttributeError, match=r"runtime\.runs\.get\(run_id\)"):
        runtime.get_run("id")
    assert not hasattr(runtime, "unknown")
