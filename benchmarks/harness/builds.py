"""Check out other builds, for system names such as `actorjobs postgresql@COMMIT`."""

from __future__ import annotations

import subprocess
import tempfile
from functools import cache
from pathlib import Path

from benchmarks.harness.plan import DIRECTORY, ROOT

MOVED_MODULES = {
    "_cli.worker.process": "cli.worker",
    "_model.claims": "claims",
    "_runtime.broker": "runtime.broker",
    "_store.backends.postgres.dialect": "stores.postgres_dialect",
    "_store": "stores",
    "_support.clock": "clock",
}
"""The private modules that benchmarks import in another build, and their former names."""
ALIAS = """\
from importlib import import_module

_module = import_module("actorjobs.{name}")


def __getattr__(name):
    return getattr(_module, name)
"""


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
        (staging / "benchmarks").symlink_to(ROOT / "benchmarks")
        staging.rename(directory)  # The rename is atomic, so a build is never incomplete.
    if (directory / "actorjobs" / "stores").is_dir():
        _add_aliases(directory / "actorjobs")
    return directory


def _add_aliases(package: Path) -> None:
    """Make a build with the former flat layout importable by the current module names."""
    for name, former_name in MOVED_MODULES.items():
        directory = package.joinpath(*name.split("."))
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "__init__.py").write_text(ALIAS.format(name=former_name), encoding="utf-8")


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
