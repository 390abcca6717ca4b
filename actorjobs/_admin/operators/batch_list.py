"""Page through batches, and count the batches that are in progress."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from actorjobs._engine.services import Services
from actorjobs._model.run import BatchInfo


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchPage:
    """A page of batches, newest first. `cursor` is `None` on the last page."""

    batches: Sequence[BatchInfo]
    cursor: str | None


def label_batch(batch: BatchInfo) -> str:
    """Return the state to show to an operator. `BatchState` reports a canceled batch as failed."""
    if batch.canceled_at is None:
        return batch.state.value
    return "canceling" if batch.ended_at is None else "canceled"


class BatchList:
    """The batches that the caller may read."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._store = services.store

    async def list_page(
        self, *, limit: int, cursor: str | None = None, parent: str | None = None, unfinished: bool = False
    ) -> BatchPage:
        """Return a page of all batches, or of only the nested or the unfinished batches."""
        guard = self._services.guard
        tenant = await guard.find_scope("batch")
        found = await self._store.batches.list(
            name=None, tenant=tenant, parent=parent, unfinished=unfinished, limit=limit + 1, cursor=cursor
        )
        return BatchPage(
            batches=[batch for batch in found[:limit] if await guard.may_list("batch", batch.tenant)],
            cursor=found[limit - 1].id if len(found) > limit else None,
        )

    async def count_unfinished(self) -> int:
        """Count the batches that are in progress."""
        guard = self._services.guard
        counts = await self._store.batches.count_unfinished(await guard.find_scope("batch"))
        return sum([count for tenant, count in counts.items() if await guard.may_list("batch", tenant or None)])
