"""This release reads the job messages of a 0.1.0 `Producer`, with the header names of 0.2.0."""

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
from tests.compatibility.v0_1_0 import jobs

MESSAGES = json.loads(Path(__file__).with_name("messages.json").read_text(encoding="utf-8"))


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
