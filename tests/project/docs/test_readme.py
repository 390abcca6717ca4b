"""Run the README's programs, with the code and commands that it shows."""

from __future__ import annotations

import asyncio
import os
import re
import runpy
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import aio_pika
import httpx
import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs.testing.harness import JobHarness
from tests.brokers.topologies import forget
from tests.project.docs.blocks import blocks_of, inline_code_of
from tests.store.databases import create_database, drop_database
from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until
from tests.telemetry.support.receiver import Received, Receiver, program, receiving

README = (ROOT / "README.md").read_text(encoding="utf-8")


@dataclass
class Process:
    """A background command and the file that receives its output."""

    popen: subprocess.Popen[bytes]
    log: Path

    def has_logged(self, message: str) -> bool:
        assert self.popen.poll() is None, f"{self.popen.args!r} has exited."
        return message.encode() in self.log.read_bytes()


@contextmanager
def start(command: list[str], directory: Path, environment: dict[str, str]) -> Iterator[Process]:
    log = directory / f"{command[0]}.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(command, cwd=directory, env=environment, stdout=output, stderr=output) as popen,
    ):
        try:
            yield Process(popen, log)
        finally:
            popen.kill()
            print(log.read_text(encoding="utf-8"))


def clean_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(("ACTORJOBS_", "OTEL_"))}


def save_files(directory: Path) -> None:
    for block in blocks_of(README):
        if block.file:
            (directory / block.file).parent.mkdir(parents=True, exist_ok=True)
            (directory / block.file).write_text(block.text, encoding="utf-8")


async def sign_up(curl: str, port: int) -> str:
    """Send the request of a curl command, without depending on curl, and return the run's ID."""
    _, url, *arguments = shlex.split(curl, comments=True)
    options = dict(zip(arguments[::2], arguments[1::2], strict=True))
    name, value = options["-H"].split(": ")
    url = url.replace("localhost:8000", f"http://127.0.0.1:{port}")
    async with httpx.AsyncClient(timeout=TIMEOUT_SECONDS, trust_env=False) as client:
        response = await client.post(url, headers={name: value}, content=options["-d"])
    assert response.status_code == 202
    run_id: str = response.json()["run"]
    return run_id


@asynccontextmanager
async def run_service(directory: Path, variables: dict[str, str]) -> AsyncIterator[str]:
    """Follow the README, sign up twice, and yield the second run's ID while the processes are running."""
    [script] = [block.text for block in blocks_of(README) if "uvicorn shop" in block.text]
    [greeting] = [code for code in inline_code_of(README) if "Welcome to" in code]
    _install, *commands, curl = script.splitlines()
    serve, work = (shlex.split(line, comments=True) for line in commands)
    save_files(directory)

    port = free_port()
    environment = clean_environment() | variables
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment["UVICORN_PORT"] = str(port)

    if "ACTORJOBS_STORE_URL" in variables:
        [upgrade] = re.findall(r"^actorjobs db .*", README, re.MULTILINE)
        await asyncio.to_thread(subprocess.check_call, upgrade.split(), cwd=directory, env=environment)
    with start(serve, directory, environment) as web, start(work, directory, environment) as worker:
        await until(lambda: web.has_logged("Uvicorn running"))
        await sign_up(curl, port)
        yield await sign_up(curl, port)
        await until(lambda: worker.has_logged(greeting))
        assert not web.has_logged("Traceback")
        assert not worker.has_logged("Traceback")


async def check_store(runtime: aj.Runtime, run_id: str) -> None:
    async with runtime.client():
        run = await runtime.runs.wait(run_id, TIMEOUT_SECONDS)
        assert (run.state, run.tenant) == ("succeeded", "acme")
        async with runtime.store.engine.connect() as connection:
            assert await connection.scalar(text("SELECT count(*) FROM users")) == 2


def run_python(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=directory, env=clean_environment(), text=True, capture_output=True, check=True)


def read_source(program: str) -> str:
    [source] = [block.text for block in blocks_of(README) if block.file == program]
    return source


@pytest.mark.parametrize("program", ["hello.py", "pool.py"])
def test_program_prints_the_same_output_twice(program: str, tmp_path: Path) -> None:
    save_files(tmp_path)
    for _ in range(2):
        result = run_python(tmp_path, "-W", "error", program)
        assert result.stdout.splitlines() == re.findall(r"print\(.*  # (.*)", read_source(program))
        assert result.stderr == ""


async def test_dead_actor_is_replaced_and_every_connection_is_closed(tmp_path: Path, sqlite_url: str) -> None:
    save_files(tmp_path)
    program = runpy.run_path(str(tmp_path / "pool.py"))
    actors: list[Any] = []

    class Recorded(program["Analyst"]):
        async def on_start(self) -> None:
            await super().on_start()
            actors.append(self)

    queues = {"queries": aj.Queue(1, actor=Recorded)}
    async with JobHarness(program["double"], queues=queues, store=sqlite_url) as jobs:
        for number in range(2):
            run = await program["double"].dispatch(number)
            await jobs.advance(seconds=1)
            assert (await run.result(), (await run.run()).failures) == (2 * number, 0)
            if number == 0:
                await actors[0].db.close()
    assert len(actors) == 2
    with pytest.raises(ValueError, match="no active connection"):
        await actors[1].db.execute("SELECT 1")


async def test_schedule_runs_every_night(tmp_path: Path, sqlite_url: str, capsys: pytest.CaptureFixture[str]) -> None:
    save_files(tmp_path)
    async with JobHarness(runpy.run_path(str(tmp_path / "nightly.py"))["runtime"], store=sqlite_url) as jobs:
        await jobs.advance(days=2)
    assert capsys.readouterr().out == "Sales are up\n" * 2


def test_test_passes_without_warnings(tmp_path: Path) -> None:
    save_files(tmp_path)
    assert "1 passed in" in run_python(tmp_path, "-m", "pytest").stdout


async def test_service_runs_on_sqlite(tmp_path: Path) -> None:
    async with run_service(tmp_path, {}) as run_id:
        await check_store(aj.Runtime(store=f"sqlite:///{tmp_path}/actorjobs.db"), run_id)


async def test_service_runs_on_postgres_and_rabbitmq(
    postgres_server: str, rabbitmq_server: str, tmp_path: Path
) -> None:
    namespace = f"readme-{uuid4().hex[:12]}"
    database = await create_database(postgres_server, is_migrated=False)
    urls = {"postgresql": database, "amqp": rabbitmq_server}
    variables = {name: urls[scheme] for name, scheme in re.findall(r"^export (\w+)=(\w+)://", README, re.MULTILINE)}
    try:
        async with run_service(tmp_path, variables | {"ACTORJOBS_NAMESPACE": namespace}) as run_id:
            await check_store(aj.Runtime(store=database, namespace=namespace), run_id)
            await becomes(lambda: has_consumer(rabbitmq_server, Topology(namespace).work_queue("mail")))
    finally:
        await forget(rabbitmq_server, namespace, ["mail"])
        await drop_database(postgres_server, database)


async def has_consumer(url: str, name: str) -> bool:
    async with await aio_pika.connect(url) as connection:
        channel = await connection.channel()
        try:
            queue = await channel.get_queue(name)
        except aio_pika.exceptions.ChannelNotFoundEntity:
            return False
        return bool(queue.declaration_result.consumer_count)


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="rotel is not installed. It may have no wheel for this platform.")
@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
async def test_dispatch_and_attempt_form_one_trace(protocol: str, tmp_path: Path) -> None:
    [endpoint] = (code.split("=") for code in inline_code_of(README) if code.startswith("OTEL_"))
    assert endpoint[1] == "http://localhost:4317"  # The standard port for gRPC.
    with receiving(tmp_path) as receiver:
        variables = {endpoint[0]: receiver.variables(protocol)["OTEL_EXPORTER_OTLP_ENDPOINT"]}
        if protocol != "grpc":
            variables["OTEL_EXPORTER_OTLP_PROTOCOL"] = protocol
        variables["OTEL_BSP_SCHEDULE_DELAY"] = "50"  # Don't wait five seconds for each export.

        async with run_service(tmp_path, variables) as run_id:
            await until(lambda: len(find_spans(receiver, run_id)) >= 2)
        send, *attempts = sorted(find_spans(receiver, run_id), key=lambda span: span.kind != "PRODUCER")

    assert (send.name, send.service) == ("send mail:welcome", "shop-web")
    expected = ("process mail:welcome", "shop", send.trace_id, send.span_id)
    assert [(span.name, span.service, span.trace_id, span.parent_id) for span in attempts] == [expected]


def find_spans(receiver: Receiver, run_id: str) -> list[Received]:
    return [span for span in receiver.spans if run_id in span.attributes.values()]
