"""Check the lock file and the configuration files in the repository's root."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from hashlib import sha256

import pytest
import yaml

from tests.support import ROOT

LOCK = (ROOT / "uv.lock").read_text(encoding="utf-8")


def test_the_lock_file_refers_only_to_pypi() -> None:
    """Running `uv lock` with a private index configured writes its URLs to the file."""
    sources = re.findall(r'\b(?:registry|url|path|directory|git) = "(.+?)"', LOCK)
    assert sources
    assert [
        url for url in sources if not url.startswith(("https://pypi.org/", "https://files.pythonhosted.org/"))
    ] == []


def test_pre_commit_uses_the_locked_ruff() -> None:
    [version] = [package["version"] for package in tomllib.loads(LOCK)["package"] if package["name"] == "ruff"]
    config = yaml.safe_load((ROOT / ".pre-commit-config.yaml").read_text(encoding="utf-8"))
    [revision] = [repo["rev"] for repo in config["repos"] if repo["repo"].endswith("/ruff-pre-commit")]
    assert revision == f"v{version}"


def test_third_party_images_have_a_version_tag() -> None:
    patterns = ("compose.yaml", "deploy/**/*.yaml", "deploy/Dockerfile", ".github/workflows/*.yml")
    texts = [path.read_text(encoding="utf-8") for pattern in patterns for path in ROOT.glob(pattern)]
    images = {image for text in texts for image in re.findall(r"(?m)(?:\bimage:|^FROM) (\S+)", text)}
    untagged = {image for image in images if not re.search(r":(v?\d|\$\{PYTHON\})", image)}
    assert untagged == {"actorjobs"}  # Users build this image.


@pytest.mark.long
@pytest.mark.parametrize(
    ("schema", "pattern"), [("github-workflows", ".github/workflows/*.yml"), ("compose-spec", "compose.yaml")]
)
def test_files_match_their_schema(schema: str, pattern: str) -> None:
    paths = sorted(ROOT.glob(pattern))
    assert paths
    result = subprocess.run(
        [sys.executable, "-m", "check_jsonschema", "--builtin-schema", f"vendor.{schema}", *paths],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_notice_identifies_the_vendored_script() -> None:
    [script] = ROOT.glob("actorjobs/**/*.min.js")
    assert sha256(script.read_bytes()).hexdigest() in (ROOT / "NOTICE").read_text(encoding="utf-8")


def test_ruff_exceptions_name_existing_paths() -> None:
    config = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    patterns = [pattern.lstrip("!") for pattern in config["tool"]["ruff"]["lint"]["per-file-ignores"]]
    subprocess.run(["bash", "-c", f"ls -d {' '.join(patterns)}"], cwd=ROOT, stdout=subprocess.DEVNULL, check=True)


def test_every_supported_python_is_tested() -> None:
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    workflow = yaml.safe_load((ROOT / ".github/workflows/checks.yml").read_text(encoding="utf-8"))
    assert workflow["jobs"]["python"]["strategy"]["matrix"]["python"] == supported


def test_the_packages_of_the_design_are_required() -> None:
    [project] = [package for package in tomllib.loads(LOCK)["package"] if package["name"] == "actorjobs"]
    required = {dependency["name"] for dependency in project["dependencies"]}
    assert {"anyio", "aio-pika", "pydantic", "opentelemetry-sdk", "orjson"} <= required
    assert {"name": "pytest-asyncio"} in project["dev-dependencies"]["dev"]


def test_the_top_level_follows_the_design() -> None:
    names = {path.name for path in ROOT.iterdir()}
    assert {"pyproject.toml", "actorjobs", "tests", "examples", "deploy", "README.md"} <= names
