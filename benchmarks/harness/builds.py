"""Other builds of actorjobs: a system named `actorjobs postgresql@COMMIT` is measured as that commit has it."""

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
def folder_of(build: str | None) -> Path:
    """The folder whose `actorjobs` a process gets that is started there; None for that of this checkout.

    Its `benchmarks` are those of today, so that both builds do the same."""
    if build is None:
        return ROOT
    folder = DIRECTORY / "builds" / _git("rev-parse", "--verify", f"{build}^{{commit}}").decode().strip()
    if not folder.is_dir():
        folder.parent.mkdir(parents=True, exist_ok=True)
        made = Path(tempfile.mkdtemp(dir=folder.parent))
        subprocess.run(["tar", "-x", "-C", made], input=_git("archive", folder.name, "actorjobs"), check=True)
        (made / "benchmarks").symlink_to(ROOT / "benchmarks")
        made.rename(folder)  # whole or not at all
    if (folder / "actorjobs" / "stores").is_dir():
        _add_aliases(folder / "actorjobs")
    return folder


def _add_aliases(package: Path) -> None:
    """Make a build with the former flat layout importable by today's module names."""
    for name, former_name in MOVED_MODULES.items():
        directory = package.joinpath(*name.split("."))
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "__init__.py").write_text(ALIAS.format(name=former_name), encoding="utf-8")


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
