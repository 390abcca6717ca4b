"""Private RabbitMQ nodes that tests can kill, pause and wipe.

Nodes are not bound to an event loop, so a fixture can start one for tests that each
have their own loop.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Self
from urllib.parse import quote, urlencode, urlsplit

from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.rabbitmq.certificates import Pair

PROGRAMS = Path("/usr/lib/rabbitmq/bin")
IS_NEWEST = bool(os.environ.get("ACTORJOBS_NEWEST"))
NEWEST = ROOT / "scripts" / "install" / "newest"
COMMAND_PREFIX = (str(NEWEST), "rabbitmq") if IS_NEWEST else ()
"""The command prefix that selects the latest RabbitMQ instead of the installed version."""
USER = "actorjobs"
BOOT_SECONDS = 600
CTL_SECONDS = 300
TICK_SECONDS = 10
"""Roughly how long a cluster waits for a silent node. RabbitMQ's default is 60 seconds."""

Ctl = Callable[..., Awaitable[str]]
"""A function that runs `rabbitmqctl` with the given arguments and returns its output."""


class NodeError(Exception):
    """A node failed to start, or a command on it failed."""


def has_programs() -> bool:
    command = (*COMMAND_PREFIX, "sh", "-c", 'test -x "$0/rabbitmq-server" && command -v epmd', str(PROGRAMS))
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


async def run_ctl(*command: str, environment: Mapping[str, str] | None = None) -> str:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, env=environment, stdout=pipe, stderr=pipe)
    try:
        out, err = await asyncio.wait_for(process.communicate(), CTL_SECONDS)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        raise NodeError(f"{' '.join(command)}: {(err or out).decode().strip()}")
    return out.decode().strip()


async def fresh_vhost(ctl: Ctl, url: str) -> str:
    """Create a virtual host for the URL's user and return its URL.

    This uses a single command, because each takes half a second.
    """
    name = f"aj-{secrets.token_hex(6)}"
    user = urlsplit(url).username
    await ctl(
        "eval",
        f'ok = rabbit_vhost:add(<<"{name}">>, <<"tests">>), ok = rabbit_auth_backend_internal:set_permissions('
        f'<<"{user}">>, <<"{name}">>, <<".*">>, <<".*">>, <<".*">>, <<"tests">>).',
    )
    return at_vhost(url, name)


async def delete_vhost(ctl: Ctl, url: str) -> None:
    await ctl("delete_vhost", urlsplit(url).path.removeprefix("/"))


def at_vhost(url: str, name: str) -> str:
    return urlsplit(url)._replace(path=f"/{quote(name, safe='')}").geturl()


class Host:
    """The Erlang cookie (found through HOME) and private epmd that cluster nodes share."""

    def __init__(self, home: Path) -> None:
        home.mkdir(parents=True, exist_ok=True)
        cookie = home / ".erlang.cookie"
        cookie.write_text(secrets.token_hex(24))
        cookie.chmod(0o400)
        self._home = home
        self._epmd_port = free_port()
        self._epmd: subprocess.Popen[bytes] | None = None

    @property
    def environment(self) -> dict[str, str]:
        return {
            "PATH": os.environ["PATH"],
            "LC_ALL": "C.UTF-8",
            "HOME": str(self._home),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(self._epmd_port),
        }

    async def open(self) -> None:
        for _ in range(5):
            if self._epmd is not None and self._epmd.poll() is None:
                return
            self._epmd_port = free_port()
            self._epmd = _spawn("epmd", "-port", str(self._epmd_port), environment=self.environment)
            while self._epmd.poll() is None and not _is_listening(self._epmd_port):
                await asyncio.sleep(0.02)
        raise NodeError("epmd failed to start.")

    def close(self) -> None:
        if self._epmd is not None:
            self._epmd.kill()
            self._epmd.wait()


class PrivateServer(ABC):
    """An async context manager that starts a server and removes it on exit."""

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @abstractmethod
    async def start(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...


class Node(PrivateServer):
    """A RabbitMQ node with its data in `directory` and a port that survives restarts.

    `async with Node(directory) as node` starts the node, then kills and removes it.
    """

    def __init__(
        self,
        directory: Path,
        *,
        name: str = "rabbit",
        host: Host | None = None,
        password: str | None = None,
        certified: Pair | None = None,
        plugins: Sequence[str] = (),
        settings: str = "",
    ) -> None:
        """Configure the node. With `certified`, it also serves TLS with that certificate."""
        self._plugins = plugins
        self._settings = settings
        self.name = f"{name}@localhost"
        self.port = free_port()
        self.is_paused = False
        self._directory = directory
        self._is_hosted = host is not None
        self._host = host or Host(directory / "home")
        self._password = password or secrets.token_hex(12)
        self._dist_port = free_port()
        self._certified = certified
        self._tls_port = free_port()
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return f"amqp://{USER}:{self._password}@127.0.0.1:{self.port}/"

    def tls_url(self, host: str = "127.0.0.1", **options: str) -> str:
        return f"amqps://{USER}:{self._password}@{host}:{self._tls_port}/?{urlencode(options)}"

    @property
    def is_running(self) -> bool:
        """Whether the process exists, even if it is paused."""
        return self._process is not None and self._process.poll() is None

    def close(self) -> None:
        self.kill()
        if not self._is_hosted:
            self._host.close()
        shutil.rmtree(self._directory, ignore_errors=True)

    async def start(self) -> None:
        """Start the node with any existing data, and wait until it accepts connections."""
        if self.is_running:
            return
        await self._host.open()
        is_new = self._write_config()
        for attempt in range(3 if is_new else 1):
            if attempt:  # A port may have been taken. A new node has no clients, so it can move.
                self.port = free_port()
                self._dist_port = free_port()
            if await self._boot():
                return
            self.kill()
        raise NodeError(f"{self.name} failed to start:\n{self._log()[-2000:]}")

    async def stop(self) -> None:
        """Stop the node gracefully."""
        if self._process is None:
            return
        self.resume()
        self._process.terminate()
        deadline = time.monotonic() + 30
        while self.is_running and time.monotonic() < deadline:
            await asyncio.sleep(0.05)
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.is_paused = False
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def pause(self) -> None:
        """Send SIGSTOP, which leaves connections open but unresponsive."""
        self._signal(signal.SIGSTOP)
        self.is_paused = True

    def resume(self) -> None:
        self._signal(signal.SIGCONT)
        self.is_paused = False

    async def wipe(self) -> None:
        """Kill the node and restart it with no data except its default user."""
        self.kill()
        shutil.rmtree(self._data, ignore_errors=True)
        await self.start()

    async def ctl(self, *arguments: str) -> str:
        """Run `rabbitmqctl` and return its output without headings.

        Raises:
            NodeError: The command failed.
        """
        executable = str(PROGRAMS / "rabbitmqctl")
        return await run_ctl(*COMMAND_PREFIX, executable, "--quiet", *arguments, environment=self._environment)

    async def eval(self, erlang: str) -> str:
        """Evaluate an Erlang expression, which must end with a period, on the node."""
        return await self.ctl("eval", erlang)

    async def flush_metadata(self) -> None:
        """Write the metadata of queues to disk, which RabbitMQ otherwise does in the background."""
        await self.eval("mnesia:sync_log(), lists:foreach(fun dets:sync/1, dets:all()).")

    async def set_alarm(self, is_on: bool) -> None:
        """Raise or clear the memory alarm, which blocks publishers."""
        await self.ctl("set_vm_memory_high_watermark", "0.0001" if is_on else "0.4")
        while ("memory" in await self.eval("rabbit_alarm:get_alarms().")) != is_on:
            await asyncio.sleep(0.1)

    async def set_consumer_timeout(self, milliseconds: int) -> None:
        """Set the acknowledgment timeout for new channels, checked once per second."""
        await self.eval(
            f"application:set_env(rabbit, consumer_timeout, {milliseconds}), "
            "application:set_env(rabbit, channel_tick_interval, 1000)."
        )

    @property
    def _data(self) -> Path:
        return self._directory / "data"

    @property
    def _environment(self) -> dict[str, str]:
        """An environment that excludes the system's RabbitMQ settings and plugins."""
        network = f"-kernel inet_dist_use_interface {{127,0,0,1}} -kernel net_ticktime {TICK_SECONDS}"
        network += " +sbwt none +sbwtdcpu none +sbwtdio none"  # Disable Erlang's busy waiting.
        return self._host.environment | {
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self.port),
            "RABBITMQ_DIST_PORT": str(self._dist_port),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": network,
            "RABBITMQ_CTL_ERL_ARGS": network,
            "RABBITMQ_MNESIA_BASE": str(self._data),
            "RABBITMQ_LOG_BASE": str(self._directory),
            "RABBITMQ_LOGS": "-",
            "RABBITMQ_PID_FILE": str(self._directory / "pid"),
            "RABBITMQ_CONFIG_FILE": str(self._directory / "rabbitmq.conf"),
            "RABBITMQ_CONFIG_FILES": str(self._directory / "conf.d"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(self._directory / "advanced.config"),
            "RABBITMQ_CONF_ENV_FILE": str(self._directory / "rabbitmq-env.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self._directory / "enabled_plugins"),
        }

    def _write_config(self) -> bool:
        """Write the configuration if it is missing, and return whether it was written."""
        config = self._directory / "rabbitmq.conf"
        if config.exists():
            return False
        self._directory.mkdir(parents=True, exist_ok=True)
        (self._directory / "advanced.config").write_text("[].\n")
        (self._directory / "enabled_plugins").write_text(f"[{','.join(self._plugins)}].\n")
        config.touch(mode=0o600)
        config.write_text(
            f"default_user = {USER}\n"
            f"default_pass = {self._password}\n"
            "default_user_tags.administrator = true\n"
            "loopback_users = none\n"
            "log.console.level = warning\n"
            "vm_memory_high_watermark.relative = 0.4\n"
            "disk_free_limit.absolute = 10MB\n"
            "cluster_partition_handling = autoheal\n"
            f"{self._settings}\n"
        )
        if self._certified is not None:
            with config.open("a") as file:
                file.write(
                    f"listeners.ssl.1 = 127.0.0.1:{self._tls_port}\n"
                    f"ssl_options.certfile = {self._certified.certificate}\n"
                    f"ssl_options.keyfile = {self._certified.key}\n"
                    "ssl_options.verify = verify_none\n"
                )
        return True

    async def _boot(self) -> bool:
        pid_file = self._directory / "pid"
        pid_file.unlink(missing_ok=True)
        # With RABBITMQ_ALLOW_INPUT, the script execs the server instead of waiting for it.
        environment = self._environment | {"RABBITMQ_ALLOW_INPUT": "1"}
        with (self._directory / "log").open("ab") as log:
            server = str(PROGRAMS / "rabbitmq-server")
            self._process = _spawn(server, "-noinput", environment=environment, log=log.fileno())
        deadline = time.monotonic() + BOOT_SECONDS
        while not (pid_file.exists() and pid_file.read_text()):
            if not self.is_running or time.monotonic() > deadline:
                return False
            await asyncio.sleep(0.05)
        try:
            await self.ctl("wait", "--timeout", str(CTL_SECONDS - 5), str(pid_file))
        except (NodeError, TimeoutError):
            return False
        return self.is_running

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    def _log(self) -> str:
        path = self._directory / "log"
        return path.read_text(errors="replace") if path.exists() else ""


class Cluster(PrivateServer):
    """A three-node cluster with one user: `async with Cluster(directory) as cluster`.

    A silent node is dropped after about `TICK_SECONDS` and restarts itself when it
    returns. This relies on `autoheal`, because `pause_minority` does not detect a pause.
    """

    def __init__(self, directory: Path) -> None:
        password = secrets.token_hex(12)
        self._directory = directory
        self._host = Host(directory / "home")
        self.nodes: Sequence[Node] = [
            Node(directory / name, name=name, host=self._host, password=password)
            for name in ("rabbit1", "rabbit2", "rabbit3")
        ]
        self._isolated: set[Node] = set()

    async def start(self) -> None:
        first, *others = self.nodes
        async with asyncio.TaskGroup() as group:
            for node in self.nodes:
                group.create_task(node.start())
        for node in others:
            await node.ctl("stop_app")
            await node.ctl("join_cluster", first.name)
            await node.ctl("start_app")

    def close(self) -> None:
        for node in self.nodes:
            node.close()
        self._host.close()
        shutil.rmtree(self._directory, ignore_errors=True)

    async def restore(self) -> None:
        """Resume, restart and reconnect all nodes, and wait for the cluster to heal."""
        for node in self.nodes:
            node.resume()
        async with asyncio.TaskGroup() as group:  # Start concurrently, because a node may wait for its peers.
            for node in self.nodes:
                group.create_task(node.start())
        await self.join()
        deadline = time.monotonic() + BOOT_SECONDS
        while not await self._is_healed():
            if time.monotonic() > deadline:
                raise NodeError("The cluster did not heal.")
            await asyncio.sleep(0.2)

    async def leader_of(self, queue: str, *, vhost: str = "/") -> Node:
        """Return the queue's leader, or a classic queue's home, according to a live node."""
        trusted = [node for node in self.nodes if node not in self._isolated]
        witness = next(node for node in trusted if node.is_running and not node.is_paused)
        leader = await witness.eval(
            f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"{vhost}">>, queue, <<"{queue}">>)), '
            # Prefer the Raft members' view, because the queue record lags while a node is silent.
            "case amqqueue:get_pid(Q) of {Raft, Known} -> case ra_leaderboard:lookup_leader(Raft) of "
            "{_, Leader} -> Leader; undefined -> Known end; Pid -> node(Pid) end."
        )
        return next(node for node in self.nodes if node.name == leader.strip("'"))

    async def _is_healed(self) -> bool:
        partitions = "try rabbit_node_monitor:partitions() catch error:undef -> [] end"  # RabbitMQ 4.3 has none
        expression = f"rabbit:is_running() andalso {{length(rabbit_nodes:all_running()), {partitions}}}."
        expected = f"{{{len(self.nodes)},[]}}"
        try:
            return all([await node.eval(expression) == expected for node in self.nodes])
        except NodeError:  # A node has paused itself or is restarting.
            return False

    async def isolate(self, node: Node) -> None:
        """Partition a node from its peers, leaving it running and reachable by clients."""
        self._isolated.add(node)
        # A wrong cookie prevents connections in both directions.
        await node.eval(
            "[begin erlang:set_cookie(N, wrong), erlang:disconnect_node(N) end || "
            f"N <- [{self._names()}], N =/= node()]."
        )

    async def join(self) -> None:
        """Reconnect the nodes that `isolate` partitioned."""
        while self._isolated:
            await self._isolated.pop().eval(
                "[begin erlang:set_cookie(N, erlang:get_cookie()), net_kernel:connect_node(N) end || "
                f"N <- [{self._names()}], N =/= node()]."
            )

    def _names(self) -> str:
        return ", ".join(f"'{node.name}'" for node in self.nodes)

    @contextmanager
    def without(self, node: Node) -> Iterator[None]:
        """Pause a node during the block, making it unresponsive to peers and clients."""
        node.pause()
        try:
            yield
        finally:
            node.resume()


def _spawn(*command: str, environment: Mapping[str, str], log: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
    """Start a process that dies with its parent and does not receive Ctrl+C."""
    command = (*COMMAND_PREFIX, *command)
    if shutil.which("setpriv") is not None:
        command = ("setpriv", "--pdeathsig", "KILL", *command)
    return subprocess.Popen(
        command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
    )


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
