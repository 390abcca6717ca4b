"""Tests that the errors for common mistakes show the correct form."""

from __future__ import annotations

from functools import cached_property
from typing import Any, ClassVar

import pytest
from pydantic import BaseModel
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs._jobs.options.foreign import FOREIGN_HOOKS, FOREIGN_OPTIONS
from actorjobs._jobs.options.spec import DISPATCH_CHECKS, JOB_CHECKS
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
        (takes_id, {"time_limit": 30}, r"timeout=30"),
        (takes_id, {"on_success": print}, r"observers=\["),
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


def method(self: object, *args: object) -> None: ...
async def async_method(self: object, *args: object) -> None: ...


@pytest.mark.parametrize("place", ["class", "abstract class", "first mixin"])
@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("timout", 30, "Did you mean 'timeout'"),
        ("limit", aj.Concurrency(1), "Did you mean 'limits'"),
        ("titel", "report", "Did you mean 'title'"),
        ("back_off", method, "Did you mean 'backoff'"),
        ("preform", async_method, "Did you mean 'perform'"),
        ("up_cast", classmethod(method), "Did you mean 'upcast'"),
        ("max_retries", 0, "retries=3.*rename it to MAX_RETRIES"),
        ("max_retry", 0, "retries=3"),
        ("isolated", True, "isolation='process'"),
        ("time_limit", 30, "timeout=30"),
        ("rate_limit", "10/m", r"limits=Rate\("),
        ("autoretry_for", (OSError,), r"Retry\(on="),
        ("schedule", "@daily", r"Schedule\("),
        ("on_error", method, r"Unknown hook 'on_error'.*on_failure=export_failed.*rename it to _on_error"),
        ("on_success", "notify", "observers="),
        ("failed", async_method, "on_failure="),
        ("after_return", staticmethod(method), "middleware="),
        ("backoff", aj.Fixed(1), r"def backoff\(.*retry=Retry\("),
        ("backoff", [1, 5], r"def backoff\(.*retry=Retry\("),
        ("backoff", async_method, "Remove `async`"),
    ],
)
def test_class_attribute_without_an_effect(place: str, name: str, value: object, expected: str) -> None:
    bases, attributes = {
        "class": ((ReportJob,), {"name": "reports:daily", name: value}),
        "abstract class": ((ReportJob,), {name: value}),
        "first mixin": ((type("Mixin", (), {name: value}), ReportJob), {"name": "reports:daily"}),
    }[place]
    with pytest.raises(aj.InvalidOption, match=f"Invalid job 'Daily'.*{expected}"):
        type("Daily", bases, attributes)


@pytest.mark.parametrize(("name", "expected"), [("max_retries", "Unknown option"), ("retries", "List Mixin first")])
def test_option_in_a_mixin_that_follows_the_job_class(name: str, expected: str) -> None:
    with pytest.raises(aj.InvalidOption, match=expected):
        type("Daily", (ReportJob, type("Mixin", (), {name: 0})), {"name": "reports:daily"})


def test_attributes_of_the_application_are_accepted() -> None:
    class Client:
        max_tries = 3

    class Preview(Client, ReportJob):
        name = "reports:preview"
        max_retries: int = 0
        max_tries: ClassVar[int]
        limit: ClassVar[int] = 100
        TIME_LIMIT = _timout = 30
        batch_size = chunk_size = entries = failed = grace = headline = message = queue_url = tracer = 1
        perform_check = rate_limit = upcase = _on_failure = method
        attempts = property(method)
        expires = cached_property(method)

        class Timeout(Exception): ...

    assert Preview(max_retries=2).max_retries == 2


def test_foreign_names_are_not_options() -> None:
    assert not {*FOREIGN_OPTIONS, *FOREIGN_HOOKS} & {*JOB_CHECKS, *DISPATCH_CHECKS}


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


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("declared", "other_user", "warnings"),
    [
        (["mial"], None, 1),
        (["mial", "mail"], None, 0),
        (["mail-bulk"], None, 0),
        (["mial"], "job", 0),
        (["mial"], "schedule", 0),
    ],
)
async def test_misspelled_queue_is_reported_at_startup(
    sqlite_url: str, caplog: pytest.LogCaptureFixture, declared: list[str], other_user: str | None, warnings: int
) -> None:
    send = job("mail:send", queue="mail")(takes_id)
    schedule = aj.Schedule("digest", job=send.options(queue="mial"), payload={"user_id": 1}, cron="@yearly")
    schedules = [schedule] if other_user == "schedule" else []
    runtime = aj.Runtime(store=sqlite_url, queues=dict.fromkeys(declared, 1), schedules=schedules)
    runtime.register(send)
    if other_user == "job":
        runtime.register(job("mail:other", queue="mial")(takes_id))
    async with runtime:
        assert caplog.text.count("no job uses it") == warnings


def test_defaults_must_be_job_defaults() -> None:
    with pytest.raises(aj.InvalidOption, match=r"such as JobDefaults\(timeout=60\)"):
        aj.Runtime(defaults={"timeout": 60})  # type: ignore[arg-type]
