"""This release reads the job messages of each release's `Producer`."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pamqp.commands import Basic

import actorjobs as aj
from actorjobs._brokers.rabbitmq.intake import read_job_message
from actorjobs._runtime.external.recorder import JobRecorder
from actorjobs._runtime.internals import get_session
from tests.project.compatibility.releases import jobs

MESSAGES = {
    f"{path.parent.name} {name}": message
    for path in sorted(Path(__file__).parent.glob("*/messages.json"))
    for name, message in json.loads(path.read_text(encoding="utf-8")).items()
}


@pytest.mark.parametrize("name", MESSAGES)
async def test_message_becomes_the_envelope_that_was_published(name: str, tmp_path: Path) -> None:
    message = MESSAGES[name]
    header = SimpleNamespace(properties=Basic.Properties(**message["properties"]))
    delivery: Any = SimpleNamespace(header=header, exchange="", routing_key="", body=message["body"].encode())
    received: list[dict[str, Any]] = []

    async def capture(envelope: aj.Envelope, call_next: Any) -> Any:
        # A later release may add fields to the envelope.
        received.append(envelope.model_dump(mode="json", include=set(message["envelope"])))
        return await call_next(envelope)

    clock = aj.VirtualClock(jobs.CREATED_AT)
    runtime = aj.Runtime(
        store=f"sqlite:///{tmp_path}/store.db", clock=clock, jobs=[jobs.Export], dispatch_middleware=[capture]
    )
    async with runtime.client():
        session = get_session(runtime)
        recorder = JobRecorder(session.services, session.pipeline, {"default": aj.Queue()})
        await recorder.record("default", read_job_message(delivery))
    assert received == [message["envelope"]]
