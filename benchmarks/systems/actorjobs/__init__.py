"""actorjobs. These modules also run against earlier releases, so they may use only names that those have."""

from __future__ import annotations


def build_worker_command(*options: str) -> str:
    return " ".join(("actorjobs worker {adapter}:runtime", *options))


async def migrate(url: str, namespace: str) -> None:
    from actorjobs._store.store import open_store
    from actorjobs._support.clock import SystemClock

    store = await open_store(url, namespace=namespace, clock=SystemClock())
    await store.migrate()
    await store.close()
