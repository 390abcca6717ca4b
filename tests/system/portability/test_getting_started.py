"""The quickstart, the demo, the tutorial, and the integrations' commands."""

from __future__ import annotations

import json
import re
import shutil
from uuid import uuid4

import httpx
import pytest

from tests.project.docs.blocks import blocks_of
from tests.support import ROOT
from tests.support.ports import free_port
from tests.system.portability.project import TIMEOUT_SECONDS, Project

pytestmark = pytest.mark.long


def save_block(project: Project, page: str, file: str) -> None:
    blocks = blocks_of((ROOT / page).read_text(encoding="utf-8"))
    project.write(file, next(block.text for block in blocks if block.file == file))


def test_quickstart(project: Project) -> None:
    save_block(project, "README.md", "hello.py")
    hello = project.python("hello.py")
    assert hello.wait() == 0
    assert "Hello, Ada!" in hello.output


def test_demo(project: Project) -> None:
    project.run("demo")


def test_plugin_does_not_break_an_unrelated_project(project: Project) -> None:
    project.write("pyproject.toml")
    project.write("test_it.py", "def test_it(pytestconfig): assert pytestconfig.pluginmanager.has_plugin('actorjobs')")
    assert project.python("-m", "pytest", "-p", "no:asyncio").wait() == 0


def test_generated_job_passes_its_test(project: Project) -> None:
    project.run("make", "job", "mail:welcome")
    assert project.python("-m", "pytest").wait() == 0


def test_tutorial(project: Project) -> None:
    """Follow parts 2 and 3 with the finished shop, on free ports."""
    bank_port, web_port, mail_port = (str(free_port()) for _ in range(3))
    for path in shutil.copytree(ROOT / "examples" / "shop", project.directory / "shop").glob("*.py"):
        project.write(f"shop/{path.name}", path.read_text(encoding="utf-8").replace("8025", mail_port))
    save_block(project, "docs/tutorial/1-first-job.md", "pyproject.toml")
    project.environment["BANK_URL"] = f"http://127.0.0.1:{bank_port}"
    project.environment["AIOSMTPD_CONTROLLER_TIMEOUT"] = str(TIMEOUT_SECONDS)
    assert project.python("-m", "shop.tables").wait() == 0
    sandbox = project.python("-m", "uvicorn", "shop.sandbox:app", "--port", bank_port)
    sandbox.wait_for("Uvicorn running")
    project.python("-m", "uvicorn", "shop.web:app", "--port", web_port).wait_for("Uvicorn running")
    worker = project.start("worker", "--reload")

    order = {"email": "ada@example.org", "item": "A blue teapot", "cents": 4200}
    httpx.post(f"http://127.0.0.1:{web_port}/orders", json=order, timeout=TIMEOUT_SECONDS).raise_for_status()
    sandbox.wait_for("Subject: Invoice 1")
    assert "Europe/Berlin" in project.run("schedules", "list")
    refund = json.loads(project.run("dispatch", "orders:refund", '{"order_id": 1}', "--json"))["id"]
    project.run("runs", "send", refund, "approval", "true")
    worker.wait_until(lambda: "refunded 42.00 EUR" in project.run("runs", "show", refund))
    assert worker.stop() == 0
    assert project.python("-m", "pytest", "shop").wait() == 0


def test_dashboard_serves_its_links_and_ignores_a_wrong_system_mime_type(project: Project) -> None:
    project.run("dispatch", "isolated", '{"text": "a"}')
    project.run("worker", "--burst")
    # The Windows registry often has this mapping.
    project.write("broken.py", "import mimetypes; from app import runtime; mimetypes.add_type('text/plain', '.js')")
    project.environment["ACTORJOBS_APP"] = "broken:runtime"
    dashboard = project.start("dashboard", "--port", "0")
    dashboard.wait_for("token=")
    url, token = re.search(r"(http://[\d.:]+)\S*token=(\S+)", dashboard.output).groups()
    with httpx.Client(base_url=url, headers={"Authorization": f"Bearer {token}"}, timeout=TIMEOUT_SECONDS) as client:
        paths = set(re.findall(r'(?:href|src)="(/[^"?]*)', client.get("/runs").text))
        assert any(path.startswith("/runs/0") for path in paths)
        for path in paths:
            client.get(path).raise_for_status()
        assert client.get("/static/app.js").headers["content-type"].startswith("text/javascript")
    assert dashboard.stop() == 0


def test_django_command(project: Project) -> None:
    project.write(
        "settings.py",
        'INSTALLED_APPS = ["actorjobs.integrations.django"]\n'
        'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": __file__ + ".db"}}\n'
        'ACTORJOBS = {"jobs": ["app"]}\n',
    )
    project.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    manage = ("-m", "django", "actorjobs")
    assert project.python(*manage, "dispatch", "missing", "{}").wait() == 2
    worker = project.python(*manage, "worker")
    worker.wait_for("Worker started")
    assert worker.stop() == 0
    project.run("dispatch", "hold", "{}", "--store", "sqlite:///settings.py.db")
    worker = project.python(*manage, "worker")
    worker.wait_for("holding attempt 1")
    worker.kill()


def test_celery_bridge(rabbitmq_server: str, project: Project) -> None:
    from celery import Celery

    queue = f"portability-{uuid4().hex[:12]}"
    with Celery(broker=rabbitmq_server, set_as_current=False) as celery, celery.connection() as connection:
        celery.send_task("isolated", kwargs={"text": "from Celery"}, queue=queue, connection=connection)
        try:
            bridge = project.start("bridge", "celery", "-Q", queue, "--url", rabbitmq_server)
            bridge.wait_for("bridge started")
            project.start("worker").wait_for("from Celery")
            assert bridge.stop() == 0
        finally:
            connection.default_channel.queue_delete(queue)
