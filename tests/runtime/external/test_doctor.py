"""`doctor` warns about published jobs that no worker consumes."""

from __future__ import annotations

import pytest

from tests.brokers.pools import wait
from tests.runtime.external.support import Broker, echo, wait_until_recorded
from tests.support.waiting import until


async def find_problems(broker: Broker) -> list[tuple[str, str, str]]:
    async with broker.runtime().client() as client:
        findings = await client.diagnose()
    return [
        (finding.check, finding.level, finding.advice)
        for finding in findings
        if finding.level == "error" or "published job" in finding.message
    ]


@pytest.mark.parametrize("url", ["amqp://user:password@127.0.0.1:1/", None], ids=["unreachable", "no broker"])
async def test_active_worker_that_cannot_consume_is_a_warning(broker: Broker, url: str | None) -> None:
    await broker.publish(echo.name, {"text": "published"})
    await broker.wait_for_depth(broker.work, 1)
    async with broker.runtime(broker=url):
        [(check, level, advice)] = await find_problems(broker)
    # The worker's own errors have the same cause, and lead the finding.
    assert (check, level) == (("workers", "error") if url else ("queue work", "warning"))
    assert "broker URL" in advice


async def test_worker_of_a_paused_queue_is_not_a_warning(broker: Broker) -> None:
    async with broker.runtime() as worker:
        await worker.queues.pause("work")
        await broker.publish(echo.name, {"text": "published"})
        await wait_until_recorded(worker, 1)
        assert await find_problems(broker) == []


async def test_jobs_that_wait_for_a_busy_worker_are_not_a_warning(broker: Broker) -> None:
    async with broker.runtime(queues={"work": 1}) as worker:
        await worker.dispatch(wait)
        await until(lambda: broker.latch.started)
        for _ in range(5):
            await broker.publish(echo.name, {"text": "published"})
        assert await find_problems(broker) == []
        broker.latch.is_open.set()
