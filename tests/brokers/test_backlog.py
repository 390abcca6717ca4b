"""The estimate of published jobs that no worker has recorded yet."""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest

from actorjobs._brokers.backlog import fetch_backlog, list_queues
from actorjobs._brokers.depth import BrokerDepth
from actorjobs._store.records import QueueInfo
from actorjobs._store.reports import Backlog, QueueCounts

DEPTHS = {
    "mail": BrokerDepth(messages=10, consumers=0),
    "new": BrokerDepth(messages=4, consumers=0),
    "new but empty": BrokerDepth(messages=0, consumers=0),
    "undeclared": BrokerDepth(messages=9, consumers=0),
}
DECLARED = ["new", "new but empty"]


class Queues:
    async def backlog(self) -> Backlog:
        return Backlog(queues={"reports": QueueCounts(ready=1), "mail": QueueCounts(ready=3, running=2)}, scheduled=7)

    async def list(self) -> list[QueueInfo]:
        return [QueueInfo(name="reports", ready=1), QueueInfo(name="mail", ready=3, running=2)]


async def fetch_depths(queues: Iterable[str]) -> dict[str, BrokerDepth]:
    return {queue: DEPTHS[queue] for queue in queues if queue in DEPTHS}


STORE: Any = SimpleNamespace(queues=Queues())
BROKER: Any = SimpleNamespace(depths=fetch_depths)


@pytest.mark.parametrize(("messages", "consumers", "unrecorded"), [(10, 1, 7), (10, 0, 5), (2, 1, 0)])
def test_messages_of_running_runs_are_in_the_queue_only_without_consumers(
    messages: int, consumers: int, unrecorded: int
) -> None:
    assert BrokerDepth(messages=messages, consumers=consumers).count_unrecorded(ready=3, running=2) == unrecorded


async def test_backlog_adds_the_estimates_and_declared_queues_with_messages() -> None:
    backlog = await fetch_backlog(STORE, BROKER, DECLARED)
    assert backlog.scheduled == 7
    assert list(backlog.queues.items()) == [
        ("mail", QueueCounts(ready=3, running=2, unrecorded=5)),
        ("new", QueueCounts(unrecorded=4)),
        ("reports", QueueCounts(ready=1)),
    ]


async def test_list_adds_the_estimates_and_declared_queues_with_messages() -> None:
    assert await list_queues(STORE, BROKER, DECLARED) == [
        QueueInfo(name="mail", ready=3, running=2, unrecorded=5),
        QueueInfo(name="new", unrecorded=4),
        QueueInfo(name="reports", ready=1),
    ]
