"""Build, inspect, install and run the distributions that a release would upload."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from actorjobs import __version__
from tests.support import ROOT

IN_BOTH = (
    "actorjobs/py.typed",
    "actorjobs/__init__.pyi",
    "actorjobs/testing/__init__.pyi",
    "actorjobs/web/templates/base.html",
    "actorjobs/web/static/app.css",
    "actorjobs/_store/schema/migrations/versions/20270102_initial.py",
    "actorjobs/integrations/django/management/commands/actorjobs.py",
)
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if not name.startswith(("ACTORJOBS_", "PYTHON", "VIRTUAL_ENV"))
}


pytestmark = pytest.mark.long  # Building downloads the build backend.


def run(*command: str | Path, directory: Path | None = None, **variables: str) -> str:
    """Run a command without the repository on its path, and return its output."""
    result = subprocess.run(
        command, cwd=directory, env=ENVIRONMENT | variables, capture_output=True, text=True, timeout=500, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Build the sdist, and the wheel from the sdist."""
    directory = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "uv", "build", "--python", sys.executable, "--out-dir", directory, ROOT)
    return directory / f"actorjobs-{__version__}.tar.gz", directory / f"actorjobs-{__version__}-py3-none-any.whl"


def test_distributions_contain_exactly_the_expected_files(packages: tuple[Path, Path]) -> None:
    sdist, wheel = packages
    with tarfile.open(sdist) as archive:
        source = {name.partition("/")[2] for name in archive.getnames()}
    with zipfile.ZipFile(wheel) as archive:
        installed = set(archive.namelist())
    dist_info = f"actorjobs-{__version__}.dist-info"
    assert source >= {*IN_BOTH, "examples/signups.jsonl", "LICENSE", "README.md", "CHANGELOG.md", "pyproject.toml"}
    assert installed >= {*IN_BOTH, "actorjobs/_cli/demo/signups.jsonl", f"{dist_info}/licenses/LICENSE"}
    assert {name.partition("/")[0] for name in installed} == {"actorjobs", dist_info}
    assert {name.partition("/")[0] for name in source if "/" in name} == {"actorjobs", "examples"}
    assert not [name for name in source | installed if "__pycache__" in name or name.endswith((".db", ".pyc"))]


def test_description_has_no_relative_links(packages: tuple[Path, Path]) -> None:
    with zipfile.ZipFile(packages[1]) as archive:
        metadata = archive.read(f"actorjobs-{__version__}.dist-info/METADATA").decode()
    assert "pip install actorjobs\n" in metadata
    assert "pip install 'actorjobs[starlette,otel]' uvicorn\n" in metadata
    assert metadata.count("](") == metadata.count("](https://")


def test_distributions_pass_twine_check(packages: tuple[Path, Path]) -> None:
    run(sys.executable, "-m", "twine", "check", "--strict", *packages)


@pytest.mark.parametrize("resolution", ["highest", "lowest-direct"])
def test_wheel_works_in_a_clean_environment(packages: tuple[Path, Path], tmp_path: Path, resolution: str) -> None:
    bin_directory = tmp_path / "venv" / "bin"
    run(sys.executable, "-m", "uv", "venv", "--python", sys.executable, bin_directory.parent)
    install = (sys.executable, "-m", "uv", "pip", "install", "--python", bin_directory / "python")
    run(*install, "--resolution", resolution, packages[1])
    shutil.copy(ROOT / "examples" / "welcome_mail.py", tmp_path)
    assert run(bin_directory / "python", "welcome_mail.py", directory=tmp_path) == "Welcome, ada@example.org!\n"
    run(bin_directory / "actorjobs", "worker", "welcome_mail:runtime", "--burst", directory=tmp_path)


def test_pipx_runs_the_wheel(packages: tuple[Path, Path], tmp_path: Path) -> None:
    command = ("run", "--python", sys.executable, "--spec", packages[1], "actorjobs", "--version")
    output = run(sys.executable, "-m", "pipx", *command, PIPX_HOME=str(tmp_path), PIPX_BIN_DIR=str(tmp_path / "bin"))
    assert output == f"actorjobs {__version__}\n"
