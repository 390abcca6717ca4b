"""The store that a worker selects in the image. The tests start no containers."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.project.deploy.test_manifests import DEPLOY
from tests.project.deploy.test_restarts import documented, requires_linux
from tests.project.deploy.test_systemd import COMMAND

FINAL_STAGE = re.sub(r"(?m)^#.*", "", (DEPLOY / "Dockerfile").read_text(encoding="utf-8")).rpartition("\nFROM ")[2]


def test_image_does_not_override_the_store_of_the_project() -> None:
    assert "ACTORJOBS_STORE_URL" not in FINAL_STAGE


def test_user_of_the_image_owns_only_the_volume() -> None:
    assert re.findall(r"install -d -o actorjobs -g actorjobs (.*)", FINAL_STAGE) == ["/data"]
    assert FINAL_STAGE.index("WORKDIR /app") < FINAL_STAGE.index("USER "), "The current user would own the directory."


@pytest.mark.slow
def test_docker_commands_keep_the_store_in_the_volume() -> None:
    for command in documented("bash", "docker run"):
        assert "-e ACTORJOBS_STORE_URL=sqlite:////data/" in command
        assert ":/app:ro" in command


@pytest.mark.slow
@requires_linux
def test_worker_without_a_store_url_fails_in_an_unwritable_directory(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("import actorjobs\nruntime = actorjobs.Runtime(queues={'default': 1})\n")
    command = [COMMAND, "worker", "shop:runtime", "--burst"]
    if os.geteuid() == 0:  # Make root obey file modes. Another user might be unable to read the checkout.
        command = ["setpriv", "--bounding-set=-dac_override", "--inh-caps=-dac_override", *command]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    tmp_path.chmod(0o555)
    try:
        completed = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    finally:
        tmp_path.chmod(0o755)
    assert completed.returncode == 1, completed.stderr
    assert "its directory is not writable. Set ACTORJOBS_STORE_URL" in completed.stderr
