"""What a release would upload: the packages are built, looked into, installed alone and used."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from actorjobs import __version__
from tests.docs.blocks import blocks_of

ROOT = Path(__file__).parents[2]
IN_BOTH = (
    "actorjobs/py.typed",
    "actorjobs/web/templates/base.html",
    "actorjobs/web/static/app.css",
    "actorjobs/_store/schema/migrations/env.py",
    "actorjobs/_store/schema/migrations/versions/0001_core.py",
    "actorjobs/integrations/django/management/commands/actorjobs.py",
)
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if not name.startswith(("ACTORJOBS_", "PYTHON", "VIRTUAL_ENV"))
}


pytestmark = pytest.mark.long  # Building downloads the build backend.


def run(*command: str | Path, folder: Path | None = None, **variables: str) -> str:
    """What it writes. The repository is not on its path."""
    done = subprocess.run(
        command, cwd=folder, env=ENVIRONMENT | variables, capture_output=True, text=True, timeout=500, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The sdist, and the wheel that is made from it."""
    folder = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "uv", "build", "--python", sys.executable, "--out-dir", folder, ROOT)
    return folder / f"actorjobs-{__version__}.tar.gz", folder / f"actorjobs-{__version__}-py3-none-any.whl"


def test_they_have_all_files_and_no_others(packages: tuple[Path, Path]) -> None:
    sdist, wheel = packages
    with tarfile.open(sdist) as archive:
        source = {name.partition("/")[2] for name in archive.getnames()}
    with zipfile.ZipFile(wheel) as archive:
        installed = set(archive.namelist())
    information = f"actorjobs-{__version__}.dist-info"
    assert source >= {*IN_BOTH, "examples/signups.jsonl", "LICENSE", "README.md", "CHANGELOG.md", "pyproject.toml"}
    assert installed >= {*IN_BOTH, "actorjobs/_cli/demo/signups.jsonl", f"{information}/licenses/LICENSE"}
    assert {name.partition("/")[0] for name in installed} == {"actorjobs", information}
    assert {name.partition("/")[0] for name in source if "/" in name} == {"actorjobs", "examples"}
    assert not [name for name in source | installed if "__pycache__" in name or name.endswith((".db", ".pyc"))]


def test_an_index_accepts_them(packages: tuple[Path, Path]) -> None:
    run(sys.executable, "-m", "twine", "check", "--strict", *packages)


@pytest.mark.parametrize("resolution", ["highest", "lowest-direct"])
def test_the_wheel_works_alone(packages: tuple[Path, Path], tmp_path: Path, resolution: str) -> None:
    programs = tmp_path / "venv" / "bin"
    run(sys.executable, "-m", "uv", "venv", "--python", sys.executable, programs.parent)
    install = (sys.executable, "-m", "uv", "pip", "install", "--python", programs / "python")
    run(*install, "--resolution", resolution, packages[1])
    page = (ROOT / "docs" / "concepts.md").read_text(encoding="utf-8")
    [first] = [block.text for block in blocks_of(page) if block.file == "first.py"]
    (tmp_path / "first.py").write_text(first, encoding="utf-8")
    assert run(programs / "python", "first.py", folder=tmp_path).startswith("sent to ada@example.org")
    run(programs / "actorjobs", "worker", "first:runtime", "--burst", folder=tmp_path)


def test_pipx_runs_it(packages: tuple[Path, Path], tmp_path: Path) -> None:
    command = ("run", "--python", sys.executable, "--spec", packages[1], "actorjobs", "--version")
    output = run(sys.executable, "-m", "pipx", *command, PIPX_HOME=str(tmp_path), PIPX_BIN_DIR=str(tmp_path / "bin"))
    assert output == f"actorjobs {__version__}\n"
