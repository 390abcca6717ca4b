"""Django projects that use psycopg's connection pool or django-tenants."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import make_url

from tests.integrations.django.project import Project
from tests.store.databases import create_database, drop_database

pytestmark = pytest.mark.slow


@pytest.fixture
def empty_url(postgres_server: str) -> Iterator[str]:
    url = asyncio.run(create_database(postgres_server, is_migrated=False))
    yield url
    asyncio.run(drop_database(postgres_server, url))


def build_databases(url: str, engine: str, **options: object) -> str:
    parts = make_url(url)
    database = {
        "ENGINE": engine,
        "NAME": parts.database,
        "USER": parts.username,
        "PASSWORD": parts.password,
        "HOST": parts.host,
        "PORT": parts.port,
        "OPTIONS": options,
    }
    return f"DATABASES = dict(default={database})"


POOL_SETTINGS = """
INSTALLED_APPS = ["actorjobs.integrations.django"]
ACTORJOBS = {"jobs": ["jobs"], "queues": {"default": 10, "emails": 3}}
"""
POOL_JOBS = """
import actorjobs as aj

@aj.job("render", queue="isolated", isolation="process")
def render() -> None: ...
"""


@pytest.mark.parametrize(
    ("pool", "queues", "reported"),
    [
        (True, "default", (10, 4)),
        ({"min_size": 2}, "emails", (3, 2)),
        ({"max_size": 12}, "default,emails", (13, 12)),
        (True, "default:4,isolated", None),
        (False, "default", None),
    ],
)
def test_worker_warns_if_its_concurrency_exceeds_the_pool(
    postgres_url: str, tmp_path: Path, pool: object, queues: str, reported: tuple[int, int] | None
) -> None:
    settings = POOL_SETTINGS + build_databases(postgres_url, "django.db.backends.postgresql", pool=pool)
    project = Project(tmp_path, {"settings": settings, "jobs": POOL_JOBS})
    output = project.manage("actorjobs", "worker", "--burst", "-Q", queues)
    if reported is None:
        assert "connection pool" not in output
    else:
        concurrency, size = reported
        assert f"is {concurrency}, but the connection pool of DATABASES['default'] holds {size}," in output


TENANT_SETTINGS = """
SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "urls"
SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "customers", "actorjobs.integrations.django"]
TENANT_APPS = ["notes"]
INSTALLED_APPS = SHARED_APPS + TENANT_APPS
TENANT_MODEL = "customers.Customer"
TENANT_DOMAIN_MODEL = "customers.Domain"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
MIDDLEWARE = [
    "django_tenants.middleware.main.TenantMainMiddleware",
    "actorjobs.integrations.django.middleware.TenantMiddleware",
]
ACTORJOBS = {"resolve_tenant": "urls.resolve_tenant", "queues": {"default": 1}}
TASKS = {"default": {"BACKEND": "actorjobs.integrations.django.backend.TaskBackend"}}
"""
TENANT_MODULES = {
    "customers/__init__": "",
    "customers/models": """
from django_tenants.models import DomainMixin, TenantMixin

class Customer(TenantMixin): ...
class Domain(DomainMixin): ...
""",
    "notes/__init__": "",
    "notes/models": """
from django.db import models

class Note(models.Model):
    text = models.TextField()
""",
    "notes/jobs": """
from asgiref.sync import sync_to_async
from django_tasks import task
from django_tenants.utils import schema_context
import actorjobs as aj
from notes.models import Note

def write(kind: str) -> None:
    with schema_context(aj.current_tenant()):
        Note.objects.create(text=f"{kind} of {aj.current_tenant()}")

@aj.job("thread")
def in_thread() -> None:
    write("thread")

@aj.job("coroutine")
async def in_coroutine() -> None:
    await sync_to_async(write)("coroutine")

@aj.job("process", isolation="process")
def in_process() -> None:
    write("process")

@aj.job("step")
async def in_step(ctx: aj.DurableContext) -> None:
    await ctx.step("write", write, "step")

@task
def in_task():
    write("task")
""",
    "urls": """
from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from notes import jobs
from notes.models import Note

def resolve_tenant(request):
    return request.tenant.schema_name

@transaction.atomic
def start(request):
    Note.objects.count()  # This applies the tenant's search path.
    for job in (jobs.in_thread, jobs.in_coroutine, jobs.in_process, jobs.in_step):
        job.dispatch_sync()
    jobs.in_task.enqueue()
    return HttpResponse()

urlpatterns = [path("", start)]
""",
}
SIGN_UP = """
from django.db import connection
from django.test import Client
from customers.models import Customer, Domain

for name in ("acme", "globex"):
    connection.set_schema_to_public()
    Domain.objects.create(domain=name, tenant=Customer.objects.create(schema_name=name))
    assert Client().get("/", headers={"host": name}).status_code == 200
"""


def test_django_tenants(empty_url: str, tmp_path: Path) -> None:
    settings = TENANT_SETTINGS + build_databases(empty_url, "django_tenants.postgresql_backend")
    project = Project(tmp_path, TENANT_MODULES | {"settings": settings})
    project.manage("makemigrations", "customers", "notes")
    project.manage("migrate")
    project.manage("shell", "-c", SIGN_UP)
    project.manage("migrate")
    project.manage("tenant_command", "flush", "--schema=acme", "--noinput")  # This must keep the shared runs.
    output = project.manage("actorjobs", "worker", "--burst")
    with psycopg.connect(empty_url) as connection:
        schemas = connection.execute("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename LIKE 'actorjobs%'")
        assert schemas.fetchall() == [("public",)]
        for name in ("acme", "globex"):
            notes = [text for (text,) in connection.execute(f"SELECT text FROM {name}.notes_note ORDER BY text")]
            assert notes == [f"{kind} of {name}" for kind in ("coroutine", "process", "step", "task", "thread")], output
