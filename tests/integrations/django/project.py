"""A temporary Django project with its own `manage.py`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.waiting import TIMEOUT_SECONDS

MANAGE = """
import os
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
"""


class Project:
    def __init__(self, directory: Path, modules: dict[str, str]) -> None:
        self.directory = directory
        for name, source in ({"manage": MANAGE} | modules).items():
            path = directory / f"{name}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(source, encoding="utf-8")

    def python(self, *arguments: str) -> str:
        """Run Python, assert that it succeeds, and return its output."""
        process = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        assert process.returncode == 0, process.stdout + process.stderr
        return process.stdout + process.stderr

    def manage(self, *arguments: str) -> str:
        return self.python("manage.py", *arguments)
