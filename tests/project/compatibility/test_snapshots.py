"""The public contracts match their snapshots. See docs/dev/compatibility.md."""

from __future__ import annotations

import difflib
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs import admin, types
from tests.project.compatibility.contracts import CONTRACTS, SNAPSHOTS
from tests.project.compatibility.public_api import Package

LIBRARY = '''
from typing import ClassVar, overload

TIMEOUT = 5

class _Closing:
    def close(self, force: bool = False) -> None: ...

class State(StrEnum):
    OPEN = "open"

@dataclass(frozen=True)
class Address:
    host: str
    port: int

class Client(_Closing):
    """A client."""

    scheme: ClassVar[str]

    def __init__(self, url: str, *, timeout: float = TIMEOUT) -> None:
        self.url = url
        self._pool = None

    async def send(self, body: bytes) -> int:
        return 1

    @overload
    def __call__(self, key: int) -> None: ...

    def _connect(self) -> None: ...
'''
EXPORTS = """
from library._core import Address, Client, State
__all__ = ["Address", "Client", "State"]
"""


@pytest.mark.parametrize("name", CONTRACTS)
def test_contract_matches_its_snapshot(name: str) -> None:
    expected = (SNAPSHOTS / name).read_text(encoding="utf-8").splitlines()
    actual = CONTRACTS[name]().splitlines()
    if actual != expected:
        diff = "\n".join(difflib.unified_diff(expected, actual, name, "this checkout", lineterm=""))
        advice = "If docs/dev/compatibility.md allows this change, run `nox -s snapshots`."
        pytest.fail(f"{diff}\n\n{advice}", pytrace=False)


def test_api_snapshot_has_every_member_that_exists_at_run_time() -> None:
    """The snapshot is read from the source code, so it could miss members that are defined in an unusual way."""
    lines = (SNAPSHOTS / "public-api.txt").read_text(encoding="utf-8").splitlines()
    described = {line.partition(":")[0] for line in lines if ": same as " not in line}
    members = {
        f"{path}.{member}"
        for module in (aj, admin, types)
        for name in module.__all__
        if (path := f"{module.__name__}.{name}") in described and isinstance(cls := getattr(module, name), type)
        for member, value in vars(cls).items()
        if not member.startswith(("_", "model_"))
        if type(value).__name__ != "_Hint"  # A hint only explains a mistaken call.
    }
    assert "actorjobs.Runtime.open" in members
    assert members - described == set()


def describe_library(directory: Path, old: str = "", new: str = "") -> list[str]:
    package = directory / "library"
    package.mkdir(exist_ok=True)
    assert old in LIBRARY + EXPORTS
    (package / "_core.py").write_text(LIBRARY.replace(old, new))
    (package / "__init__.py").write_text(EXPORTS.replace(old, new))
    return list(Package(package).describe())


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (', "State"', ""),
        ("body: bytes", "data: bytes"),
        ("body: bytes", "body: str"),
        ("-> int", "-> str"),
        ("url: str, *,", "url: str,"),
        ("async def send", "def send"),
        ("TIMEOUT = 5", "TIMEOUT = 6"),
        ("force: bool = False", "force: bool"),
        ("self.url", "self.address"),
        ("ClassVar[str]", "str"),
        ("key: int", "key: str"),
        ('"open"', '"opened"'),
        ("host: str\n    port: int", "port: int\n    host: str"),
        ("frozen=True", "frozen=True, kw_only=True"),
    ],
)
def test_breaking_change_alters_the_description(tmp_path: Path, old: str, new: str) -> None:
    assert describe_library(tmp_path, old, new) != describe_library(tmp_path)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("A client.", "An HTTP client."),
        ("return 1", "return 2"),
        ("_connect", "_open"),
        ("_pool", "_connections"),
        ("_Closing", "_Resource"),
        ("TIMEOUT", "DEFAULT_TIMEOUT"),
    ],
)
def test_refactoring_leaves_the_description_unchanged(tmp_path: Path, old: str, new: str) -> None:
    assert describe_library(tmp_path, old, new) == describe_library(tmp_path)
