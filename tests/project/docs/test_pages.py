"""Run every code block in the docs. CONTRIBUTING.md explains how to write one."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest
import yaml

from tests.brokers.topologies import forget
from tests.project.docs.blocks import inline_code_of
from tests.project.docs.command_line import check_mention
from tests.support import ROOT
from tests.support.seaweedfs import s3_server
from tests.system.support.postgres import PostgresServer, find_programs

PAGES = [str(path.relative_to(ROOT)) for path in [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]]
QUICK = {"docs/jobs/define.md"}
"""Pages with only Python blocks. The others run under `scripts/test --all`."""
NEEDS_PYTHON = {"docs/integrations/django.md": (3, 12)}  # for Django 6
NEEDS_RABBITMQ = ("docs/jobs/consume-events.md", "docs/jobs/publish.md", "docs/production/rabbitmq.md")
"""Pages that get a broker and a namespace of their own."""
RABBITMQ_QUEUES = ("audit", "default", "events", "mail")
"""The queues that those pages use."""
NEEDS_S3 = "docs/recipes/claim-check.md"
NEEDS_POSTGRES_SERVER = (
    "docs/integrations/orms.md",
    "docs/integrations/serverless.md",
    "docs/recipes/postgres-schema.md",
    "docs/security/row-level-security.md",
)
"""Pages that get a server of their own, whose superuser's URL is in `DATABASE_URL`."""


@pytest.mark.parametrize(
    "page",
    [
        page if page in QUICK else pytest.param(page, marks=pytest.mark.long)
        for page in PAGES
        if not page.startswith("docs/tutorial/") and page not in (*NEEDS_RABBITMQ, *NEEDS_POSTGRES_SERVER, NEEDS_S3)
    ],
)
def test_every_code_block_works(page: str, tmp_path: Path) -> None:
    if sys.version_info < (needed := NEEDS_PYTHON.get(page, (3, 11))):
        pytest.skip(f"needs Python {needed[0]}.{needed[1]}")
    perform(page, tmp_path, seconds=500)


@pytest.mark.long
@pytest.mark.parametrize("page", NEEDS_RABBITMQ)
def test_every_code_block_works_with_rabbitmq(page: str, rabbitmq_server: str, tmp_path: Path) -> None:
    namespace = f"docs-{uuid4().hex[:12]}"
    try:
        perform(page, tmp_path, seconds=500, ACTORJOBS_BROKER_URL=rabbitmq_server, ACTORJOBS_NAMESPACE=namespace)
    finally:
        asyncio.run(forget(rabbitmq_server, namespace, RABBITMQ_QUEUES))


@pytest.mark.long
def test_every_code_block_works_with_s3(seaweedfs_program: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    with s3_server(seaweedfs_program, tmp_path_factory.mktemp("s3"), "documents") as variables:
        perform(NEEDS_S3, tmp_path_factory.mktemp("page"), seconds=500, **variables)


@pytest.mark.long
@pytest.mark.parametrize("page", NEEDS_POSTGRES_SERVER)
async def test_every_code_block_works_with_a_postgres_server(page: str, tmp_path: Path) -> None:
    programs = find_programs()
    if programs is None:
        pytest.skip("needs the PostgreSQL server executables")
    async with PostgresServer(programs) as server:
        await asyncio.to_thread(perform, page, tmp_path, seconds=500, DATABASE_URL=server.url)


def perform(page: str, directory: Path, *, seconds: float, **variables: str) -> None:
    """Run all code blocks of a page, or of every page in a directory."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ACTORJOBS_", "COLUMNS"))}
    search_path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with subprocess.Popen(
        [sys.executable, "-m", "tests.project.docs.performer", ROOT / page],
        cwd=directory,
        # Disable buffering, so that output is ordered as in a terminal.
        env=environment | variables | {"PATH": search_path, "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate(timeout=seconds)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # Kill the page's background processes.
    if process.returncode:
        pytest.fail(output, pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_every_inline_command_is_valid(page: str) -> None:
    for code in inline_code_of((ROOT / page).read_text(encoding="utf-8")):
        if code.startswith("actorjobs "):
            check_mention(code)


def test_runbooks_cover_every_paging_alert() -> None:
    files = [yaml.safe_load(path.read_text(encoding="utf-8")) for path in ROOT.glob("deploy/prometheus/*rules.yaml")]
    rules = [rule for file in files for group in file["groups"] for rule in group["rules"]]
    alerts = {rule["alert"]: rule["labels"]["severity"] for rule in rules if "alert" in rule}
    named = set(
        re.findall(r"`(Actorjobs\w+)`", (ROOT / "docs/production/troubleshooting.md").read_text(encoding="utf-8"))
    )
    assert {alert for alert, severity in alerts.items() if severity == "page"} <= named <= alerts.keys()
