"""Check out other builds, for system names such as `actorjobs postgresql@COMMIT`."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path

from benchmarks.harness.plan import DIRECTORY, ROOT

ALEMBIC_PLUGIN = "actorjobs/integrations/_alembic_plugin.py"
"""The installed package's entry point names this module, so Alembic imports it from every build."""


@cache
def build_directory(build: str | None) -> Path:
    """Return the working directory in which a process imports `build`.

    `None` selects this checkout. Every build uses the current `benchmarks` package, so
    that all builds run the same code.
    """
    if build is None:
        return ROOT
    directory = DIRECTORY / "builds" / _git("rev-parse", "--verify", f"{build}^{{commit}}").decode().strip()
    if not directory.is_dir():
        directory.parent.mkdir(parents=True, exist_ok=True)
        staging = Path(tempfile.mkdtemp(dir=directory.parent))
        subprocess.run(["tar", "-x", "-C", staging], input=_git("archive", directory.name, "actorjobs"), check=True)
        if not (staging / ALEMBIC_PLUGIN).exists():
            shutil.copy(ROOT / ALEMBIC_PLUGIN, staging / ALEMBIC_PLUGIN)
        (staging / "benchmarks").symlink_to(ROOT / "benchmarks")
        staging.rename(directory)  # The rename is atomic, so a build is never incomplete.
    return directory


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
