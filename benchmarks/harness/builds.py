"""Other builds of actorjobs: a system named `actorjobs postgresql@COMMIT` is measured as that commit has it."""

from __future__ import annotations

import subprocess
import tempfile
from functools import cache
from pathlib import Path

from benchmarks.harness.plan import FOLDER, ROOT


@cache
def folder_of(build: str | None) -> Path:
    """The folder whose `actorjobs` a process gets that is started there; None for that of this checkout.

    Its `benchmarks` are those of today, so that both builds do the same."""
    if build is None:
        return ROOT
    folder = FOLDER / "builds" / _git("rev-parse", "--verify", f"{build}^{{commit}}").decode().strip()
    if not folder.is_dir():
        folder.parent.mkdir(parents=True, exist_ok=True)
        made = Path(tempfile.mkdtemp(dir=folder.parent))
        subprocess.run(["tar", "-x", "-C", made], input=_git("archive", folder.name, "actorjobs"), check=True)
        (made / "benchmarks").symlink_to(ROOT / "benchmarks")
        made.rename(folder)  # whole or not at all
    return folder


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
