"""Every code block of the documentation works. CONTRIBUTING.md says how to write one."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from tests.docs.blocks import inline_code_of
from tests.docs.command_line import check_mention

ROOT = Path(__file__).parents[2]
PAGES = [str(path.relative_to(ROOT)) for path in [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]]
QUICK = {"docs/jobs/define.md"}
"""Pages with only Python blocks. The others run under `scripts/test --all`."""
NEEDS_PYTHON = {"docs/integrations/django.md": (3, 12)}  # for Django 6


@pytest.mark.parametrize(
    "page",
    [
        page if page in QUICK else pytest.param(page, marks=pytest.mark.long)
        for page in PAGES
        if not page.startswith("docs/tutorial/")
    ],
)
def test_every_code_block_works(page: str, tmp_path: Path) -> None:
    if sys.version_info < (needed := NEEDS_PYTHON.get(page, (3, 11))):
        pytest.skip(f"needs Python {needed[0]}.{needed[1]}")
    perform(page, tmp_path, seconds=500)


def perform(page: str, folder: Path, *, seconds: float) -> None:
    """All code blocks of a page, or of the pages of a folder."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ACTORJOBS_", "COLUMNS"))}
    programs = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with subprocess.Popen(
        [sys.executable, "-m", "tests.docs.performer", ROOT / page],
        cwd=folder,
        # In a terminal each line is shown at once.
        env=environment | {"PATH": programs, "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate(timeout=seconds)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # what the page has left running
    if process.returncode:
        pytest.fail(output, pytrace=False)


@pytest.mark.parametrize("page", PAGES)
def test_every_command_in_the_text_exists(page: str) -> None:
    for code in inline_code_of((ROOT / page).read_text(encoding="utf-8")):
        if code.startswith("actorjobs "):
            check_mention(code)


def test_runbooks_tell_what_to_do_about_each_urgent_alert() -> None:
    [group] = yaml.safe_load((ROOT / "deploy/prometheus/rules.yaml").read_text(encoding="utf-8"))["groups"]
    alerts = {rule["alert"]: rule["labels"]["severity"] for rule in group["rules"] if "alert" in rule}
    named = set(re.findall(r"`(Actorjobs\w+)`", (ROOT / "docs/production/troubleshooting.md").read_text(encoding="utf-8")))
    assert {alert for alert, severity in alerts.items() if severity == "page"} <= named <= alerts.keys()
