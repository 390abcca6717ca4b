"""Every deployment keeps the lock file and the host name of a worker across a restart.

Without both, the restarted worker cannot prove that its predecessor died, and waits for
the lease. The tests start no containers, so they check the containers' configuration.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

import actorjobs as aj
from actorjobs._model.lease import MAX_LEASE
from tests.project.deploy.notified_app import crash
from tests.project.deploy.test_manifests import COMPOSE, DEPLOY, manifests
from tests.project.deploy.test_systemd import COMMAND, UNIT
from tests.project.docs.blocks import blocks_of, inline_code_of
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS, until

PAGES = [ROOT / "README.md", *(path for name in ("deploy", "docs", "examples") for path in (ROOT / name).rglob("*.md"))]
SHOP_COMPOSE = ROOT / "examples" / "shop" / "compose.yaml"

requires_linux = pytest.mark.skipif(sys.platform != "linux", reason="the deployments require Linux")


def documented(language: str, pattern: str) -> list[str]:
    """Return the code blocks of all pages that match a regular expression."""
    blocks = [block for page in sorted(PAGES) for block in blocks_of(page.read_text(encoding="utf-8"))]
    texts = [block.text for block in blocks if block.language == language and re.search(pattern, block.text)]
    assert texts, f"No {language} block matches {pattern!r}."
    return texts


@contextmanager
def worker(store: str, variables: Mapping[str, str], *arguments: str) -> Generator[subprocess.Popen[bytes]]:
    """Run a worker whose lease outlasts the test, so that only its lock file can prove its death."""
    assert MAX_LEASE > TIMEOUT_SECONDS
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    environment |= {"ACTORJOBS_STORE_URL": store, "ACTORJOBS_LEASE": str(MAX_LEASE), **variables}
    command = [COMMAND, "worker", "tests.project.deploy.notified_app:runtime", *arguments]
    with subprocess.Popen(command, cwd=ROOT, env=environment) as process:
        try:
            yield process
        finally:
            process.terminate()


class Service:
    """The directories of the unit and its documented drop-ins, as systemd.exec(5) describes them."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._text = "\n".join([UNIT.read_text(encoding="utf-8"), *documented("ini", r"\[Service\]")])
        specifiers = {"%C": root / "cache", "%S": root / "state", "%t": root / "run", "%N": UNIT.stem}
        for specifier, value in specifiers.items():
            self._text = self._text.replace(specifier, str(value))
        variables = dict(assignment.split("=", 1) for assignment in self._values("Environment"))
        self.temporary = Path(variables.get("TMPDIR", root / "tmp"))

    def prepare(self) -> None:
        """Do what systemd does between the exit of one main process and the start of the next."""
        if self._values("PrivateTmp"):
            shutil.rmtree(self._root / "tmp", ignore_errors=True)
        if not self._values("RuntimeDirectoryPreserve"):
            shutil.rmtree(self._root / "run", ignore_errors=True)
        (self._root / "tmp").mkdir(exist_ok=True)
        for kind, parent in {"Cache": "cache", "State": "state", "Runtime": "run"}.items():
            for name in self._values(f"{kind}Directory"):
                (self._root / parent / name).mkdir(parents=True, exist_ok=True)
        # Otherwise, Python would fall back to the private /tmp. This also confines the commands to the test's files.
        assert self.temporary.is_dir()
        assert self.temporary.is_relative_to(self._root)
        for command in self._values("ExecStartPre"):
            subprocess.run(shlex.split(command.removeprefix("-")), check=True)

    def _values(self, key: str) -> list[str]:
        return re.findall(rf"^{key}=(.*)$", self._text, flags=re.MULTILINE)


@pytest.mark.slow
@requires_linux
async def test_restarted_unit_takes_over_and_deletes_other_temporary_files(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/actorjobs.db"
    service = Service(tmp_path)
    variables = {"TMPDIR": str(service.temporary)}
    async with aj.Runtime(store=store, jobs=[crash]).client():
        run = await crash.dispatch()
        service.prepare()
        with worker(store, variables) as process:
            await until(lambda: process.poll() is not None)
        assert process.returncode == -signal.SIGKILL
        assert list(service.temporary.glob("leftover-*"))
        await asyncio.to_thread(service.prepare)
        assert list(service.temporary.glob("*/*.lock"))
        assert not list(service.temporary.glob("leftover-*"))
        with worker(store, variables):
            assert await run.result(timeout=TIMEOUT_SECONDS) == 2


@requires_linux
@pytest.mark.long
async def test_supervised_worker_takes_over(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/actorjobs.db"
    async with aj.Runtime(store=store, jobs=[crash]).client():
        run = await crash.dispatch()
        with worker(store, {"TMPDIR": str(tmp_path)}, "--processes", "2"):
            assert await run.result(timeout=TIMEOUT_SECONDS) == 2


@pytest.mark.slow
def test_images_use_the_temporary_directory_that_the_deployments_mount() -> None:
    for dockerfile in [(DEPLOY / "Dockerfile").read_text(encoding="utf-8"), *documented("dockerfile", "FROM")]:
        assert "TMPDIR" not in dockerfile
        # A script could clear /tmp before it starts the worker.
        assert set(re.findall(r"^ENTRYPOINT (.*)", dockerfile, flags=re.MULTILINE)) <= {'["actorjobs"]'}


@pytest.mark.slow
def test_docker_commands_keep_the_lock_file() -> None:
    """A restarted container keeps its host name, its writable layer and its volumes, but not a tmpfs."""
    commands = documented("bash", "docker run")
    inline = inline_code_of((DEPLOY / "README.md").read_text(encoding="utf-8"))
    for command in commands:
        assert "--restart" in command
    for options in [*commands, *inline]:
        assert not re.search(r"--tmpfs|type=tmpfs|TMPDIR=", options)
        assert "--read-only" not in options or "--volume /tmp" in options


@pytest.mark.slow
def test_compose_services_keep_the_lock_file() -> None:
    """Compose merges the volumes of an override file by their target, so the base file's /tmp remains."""
    base = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"]
    overrides = [SHOP_COMPOSE.read_text(encoding="utf-8"), *documented("yaml", r"(?m)^services:")]
    for name in ("worker", "web"):  # A web app can embed a worker.
        assert "/tmp" in base[name]["volumes"]
        for override in [{}, *(yaml.safe_load(text)["services"].get(name, {}) for text in overrides)]:
            service = base[name] | override
            assert service["restart"] == "unless-stopped"
            assert "tmpfs" not in service
            assert "TMPDIR" not in str(service["environment"])
            assert all(isinstance(volume, str) for volume in service["volumes"]), "The long syntax can mount a tmpfs."


@pytest.mark.parametrize("name", ["actorjobs-worker", "actorjobs-web"])
def test_pods_keep_the_lock_file(name: str) -> None:
    """A restarted container keeps only the pod's host name and volumes."""
    pod: Any = manifests()["Deployment", name]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    mounts = {mount["mountPath"]: mount for mount in container["volumeMounts"]}
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    assert "emptyDir" in volumes[mounts["/tmp"]["name"]]
    assert not mounts["/tmp"].get("readOnly")
    assert "TMPDIR" not in str(container)


@pytest.mark.slow
def test_kustomizations_keep_the_temporary_directory() -> None:
    shipped = (DEPLOY / "kubernetes" / "kustomization.yaml").read_text(encoding="utf-8")
    for kustomization in [shipped, *documented("yaml", "# kustomization.yaml")]:
        assert not re.search("TMPDIR|volume", kustomization)
