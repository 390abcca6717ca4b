"""Test the tutorial from start to finish, and the shop application that it builds."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any

import httpx
import pytest
import yaml

from tests.project.docs.blocks import blocks_of
from tests.project.docs.test_pages import perform
from tests.store.databases import create_database, drop_database
from tests.support import ROOT

SHOP = ROOT / "examples" / "shop"
TIMEOUT_SECONDS = 300.0


@pytest.mark.long  # Keeps this module in one process, because the tutorial uses fixed ports.
def test_every_step_works(tmp_path: Path) -> None:
    perform("docs/tutorial", tmp_path, seconds=290)


def test_shop_example_matches_the_end_of_the_tutorial() -> None:
    written = {
        block.file: block.text
        for page in sorted((ROOT / "docs" / "tutorial").glob("*.md"))
        for block in blocks_of(page.read_text(encoding="utf-8"))
        if block.file and block.file.startswith("shop/")
    }
    assert written == {f"shop/{path.name}": path.read_text(encoding="utf-8") for path in SHOP.glob("*.*")}


@pytest.fixture
def empty_database(postgres_server: str) -> Iterator[str]:
    url = asyncio.run(create_database(postgres_server, is_migrated=False))
    yield url
    asyncio.run(drop_database(postgres_server, url))


def commands() -> dict[str, list[str]]:
    """Return the command of each of the shop's containers."""
    base, overrides = (
        yaml.safe_load(path.read_text(encoding="utf-8"))["services"]
        for path in (ROOT / "deploy" / "compose.yaml", SHOP / "compose.yaml")
    )
    services: dict[str, Any] = {name: base.get(name, {}) | service for name, service in overrides.items()}
    return {
        name: [*service.get("entrypoint", ["actorjobs"]), *service["command"]] for name, service in services.items()
    }


@pytest.mark.long
def test_the_deployed_shop_handles_an_order(empty_database: str, tmp_path: Path) -> None:
    """Run the containers' commands as local processes."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    environment = inherited | {
        "ACTORJOBS_STORE_URL": empty_database,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": f"{SHOP.parent}:{ROOT}",
    }
    run = commands()
    subprocess.run(run.pop("migrate"), env=environment, cwd=tmp_path, check=True, timeout=TIMEOUT_SECONDS)
    with ExitStack() as stack:

        def start(name: str) -> subprocess.Popen[bytes]:
            output: IO[bytes] = stack.enter_context((tmp_path / name).open("wb"))
            process = subprocess.Popen(run[name], env=environment, cwd=tmp_path, stdout=output, stderr=output)
            stack.callback(process.wait, TIMEOUT_SECONDS)
            stack.callback(process.terminate)
            return process

        started = {name: start(name) for name in run}
        wait_until(lambda: is_responding("http://127.0.0.1:8000/docs"), tmp_path)
        order = {"email": "ada@example.org", "item": "A blue teapot", "cents": 4200}
        assert httpx.post("http://127.0.0.1:8000/orders", json=order, timeout=TIMEOUT_SECONDS).json() == {"order": 1}
        wait_until(lambda: "Subject: Invoice 1" in (tmp_path / "sandbox").read_text(), tmp_path)
    assert started["worker"].returncode == 0, (tmp_path / "worker").read_text()
    assert (tmp_path / "sandbox").read_text().count("charged 4200 cents") == 1


def is_responding(url: str) -> bool:
    try:
        return httpx.get(url, timeout=TIMEOUT_SECONDS).is_success
    except httpx.TransportError:
        return False


def wait_until(condition: Callable[[], bool], directory: Path) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            pytest.fail(
                "\n".join(f"{path.name}:\n{path.read_text()}" for path in directory.iterdir() if not path.suffix)
            )
        time.sleep(0.1)
