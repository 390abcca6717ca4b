"""The systemd unit file, and the worker's use of the sd_notify protocol."""

from __future__ import annotations

import asyncio
import configparser
import itertools
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import actorjobs as aj
from tests.project.deploy.notified_app import block, inherited
from tests.support import ROOT
from tests.support.ports import free_port

DEPLOY = ROOT / "deploy"
UNIT = DEPLOY / "actorjobs-worker.service"
INSTALLED = "/opt/actorjobs/bin/actorjobs"
COMMAND = str(Path(sys.executable).parent / "actorjobs")
WATCHDOG_SECONDS = 0.4
NO_SYSTEMD = "systemd-analyze is not installed. It ships with systemd, which containers usually lack."


def unit() -> configparser.ConfigParser:
    """Parse the unit file. The last value of a repeated key wins."""
    parser = configparser.ConfigParser(strict=False, interpolation=None, delimiters=("=",))
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read(UNIT, encoding="utf-8")
    return parser


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason=NO_SYSTEMD)
@pytest.mark.long
def test_unit_passes_systemd_analyze(tmp_path: Path) -> None:
    """systemd-analyze only warns about an unknown key, and still exits with 0."""
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text(encoding="utf-8").replace(INSTALLED, COMMAND), encoding="utf-8")
    assert verify(copy) == (0, "")
    copy.write_text(copy.read_text(encoding="utf-8").replace("WatchdogSec=", "WatchDogSec="), encoding="utf-8")
    assert "WatchDogSec" in verify(copy)[1]


def verify(path: Path) -> tuple[int, str]:
    completed = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, check=False)
    # The output also has warnings about the units that are installed on this machine.
    return completed.returncode, "".join(line for line in completed.stderr.splitlines() if path.name in line)


def test_unit_timeouts_exceed_those_of_the_runtime() -> None:
    service = unit()["Service"]
    assert service["Type"] == "notify"
    assert float(service["TimeoutStopSec"]) >= aj.Runtime().settings.grace + 5 + 15
    assert float(service["WatchdogSec"]) > 300, (
        "The worker must exit on a blocked loop first, because it logs a stack trace."
    )


def test_unit_survives_an_oom_kill_of_a_child() -> None:
    assert unit()["Service"]["OOMPolicy"] == "continue"


def test_unit_restarts_after_every_exit_status() -> None:
    """An import that fails temporarily has the same exit status as an invalid option."""
    service = unit()["Service"]
    assert service["Restart"] == "always"
    assert "RestartPreventExitStatus" not in service


def test_unit_sets_no_store_and_defaults_to_its_state_directory() -> None:
    service = unit()["Service"]
    assert "Environment=ACTORJOBS_STORE_URL" not in UNIT.read_text(encoding="utf-8")
    assert service["WorkingDirectory"] == f"%S/{service['StateDirectory']}"


@dataclass
class NotifySocket:
    """The datagrams that the service has sent, with their arrival times."""

    receiver: socket.socket
    messages: list[tuple[float, str]] = field(default_factory=list)
    port: int = 0

    def receive(self) -> list[str]:
        while True:
            try:
                self.messages.append((time.monotonic(), self.receiver.recv(4096).decode()))
            except BlockingIOError:
                return [text for _, text in self.messages]

    async def until(self, message: str, *, times: int = 1) -> float:
        """Wait until `message` has arrived `times` times, and return the latest arrival."""
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            self.receive()
            timestamps = [received_at for received_at, text in self.messages if message in text.split("\n")]
            if len(timestamps) >= times:
                return timestamps[-1]
            await asyncio.sleep(0.02)
        raise AssertionError(f"{message} was not received {times} times: {self.messages}")


@asynccontextmanager
async def service(
    directory: Path, notifications: NotifySocket, *extra_arguments: str, watchdog_pid: int | None = None
) -> AsyncGenerator[asyncio.subprocess.Process]:
    """Run the unit's ExecStart on a free port, with systemd's environment variables."""
    notifications.port = free_port()
    command = shlex.split(unit()["Service"]["ExecStart"])
    assert command[0] == INSTALLED
    address = notifications.receiver.getsockname()
    variables = {
        "ACTORJOBS_APP": "tests.project.deploy.notified_app:runtime",
        "PYTHONPATH": str(DEPLOY.parent),
        "NOTIFY_SOCKET": address if isinstance(address, str) else "@" + address[1:].decode(),
        "WATCHDOG_USEC": str(round(WATCHDOG_SECONDS * 1_000_000)),
    }
    if watchdog_pid is not None:
        variables["WATCHDOG_PID"] = str(watchdog_pid)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    process = await asyncio.create_subprocess_exec(
        *(
            COMMAND,
            *[str(notifications.port) if argument == "8081" else argument for argument in command[1:]],
            *extra_arguments,
        ),
        cwd=directory,
        env=environment | variables,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def wait_until_listening(port: int, notifications: NotifySocket) -> None:
    """Wait for the port, and keep draining the socket so that its buffer cannot fill."""
    deadline = time.monotonic() + 60
    while True:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            assert time.monotonic() < deadline
            notifications.receive()
            await asyncio.sleep(0.1)
        else:
            writer.close()
            return


@pytest.fixture(params=["path", pytest.param("abstract", marks=pytest.mark.long)])
def notifications(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NotifySocket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as receiver:
        receiver.bind(f"{tmp_path}/notify" if request.param == "path" else f"\0actorjobs-{os.urandom(6).hex()}")
        yield NotifySocket(receiver)


pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="systemd requires Linux")


@pytest.mark.slow
async def test_worker_sends_ready_watchdog_and_stopping(notifications: NotifySocket, tmp_path: Path) -> None:
    async with service(tmp_path, notifications) as process:
        ready_at = await notifications.until("READY=1")
        assert await notifications.until(f"STATUS=Worker started: queues=unit store=sqlite:///{tmp_path}/actorjobs.db")
        for times in itertools.count(10):  # Some pings are late on a busy machine.
            await notifications.until("WATCHDOG=1", times=times)
            pings = [
                received_at
                for received_at, text in notifications.messages
                if text == "WATCHDOG=1" and received_at > ready_at
            ]
            if any(later - earlier < WATCHDOG_SECONDS * 0.75 for earlier, later in itertools.pairwise(pings)):
                break
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0
        assert await notifications.until("STOPPING=1") > ready_at


@pytest.mark.long
async def test_blocked_loop_does_not_ping_the_watchdog(notifications: NotifySocket, tmp_path: Path) -> None:
    async with service(tmp_path, notifications) as process:
        await notifications.until("READY=1")
        async with aj.Runtime(store=f"sqlite:///{tmp_path}/actorjobs.db", jobs=[block, inherited]).client():
            handle = await block.dispatch(3.0)
            await handle.result(timeout=60)
            assert await (await inherited.dispatch()).result(timeout=60) == []
        notifications.receive()
        pings = [received_at for received_at, text in notifications.messages if text == "WATCHDOG=1"]
        assert max(later - earlier for earlier, later in itertools.pairwise(pings)) > 2.5
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0


@pytest.mark.long
async def test_watchdog_of_another_process_is_not_pinged(notifications: NotifySocket, tmp_path: Path) -> None:
    async with service(tmp_path, notifications, watchdog_pid=1):
        await notifications.until("READY=1")
        await asyncio.sleep(2 * WATCHDOG_SECONDS)
        assert "WATCHDOG=1" not in notifications.receive()


@pytest.mark.long
async def test_only_the_supervisor_notifies_systemd(notifications: NotifySocket, tmp_path: Path) -> None:
    async with service(tmp_path, notifications, "--processes", "2") as process:
        await notifications.until("WATCHDOG=1", times=5)
        ready = [text for text in notifications.receive() if text.startswith("READY=1")]
        assert ready == ["READY=1\nSTATUS=Supervisor started: processes=2"]
        # The signal would kill a process that is still starting.
        for port in (notifications.port, notifications.port + 1):
            await wait_until_listening(port, notifications)
        notifications.receive()
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0
        await notifications.until("STOPPING=1")


@pytest.mark.long
async def test_worker_survives_a_missing_notify_socket(tmp_path: Path) -> None:
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    receiver.bind(f"{tmp_path}/notify")
    notifications = NotifySocket(receiver)
    async with service(tmp_path, notifications) as process:
        await notifications.until("READY=1")
        (tmp_path / "notify").unlink()
        receiver.close()
        await asyncio.sleep(2 * WATCHDOG_SECONDS)
        assert process.returncode is None
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0
