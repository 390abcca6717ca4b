from __future__ import annotations

import asyncio
import ctypes
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest

from tests.brokers.topologies import forget
from tests.system.portability.project import IS_WINDOWS, Project


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    """Yield a project with the jobs of app.py, in a directory with an awkward name."""
    directory = tmp_path / "José's 商店"
    directory.mkdir()
    shutil.copy(Path(__file__).with_name("app.py"), directory)
    with ExitStack() as stack:
        # A background job ignores Ctrl+C, and its children would inherit that.
        stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        if IS_WINDOWS:
            ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
        project = Project(directory, stack)
        project.write("pyproject.toml", '[tool.actorjobs]\napp = "app:runtime"\n')
        yield project


@pytest.fixture
def broker_variables(rabbitmq_server: str) -> Iterator[dict[str, str]]:
    namespace = f"portability-{uuid4().hex[:12]}"
    yield {"ACTORJOBS_BROKER_URL": rabbitmq_server, "ACTORJOBS_NAMESPACE": namespace}
    asyncio.run(forget(rabbitmq_server, namespace, ["default"]))
