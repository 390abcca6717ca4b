"""Jobs that return the set fields of their payloads. Child processes import them."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel

import actorjobs as aj


class Update(BaseModel):
    id: int
    name: str | None = None
    email: str | None = None
    is_active: bool = True


def dump(changes: Update) -> dict[str, Any]:
    return changes.model_dump(exclude_unset=True)


@aj.job("unset:update")
async def update(changes: Update) -> dict[str, Any]:
    return dump(changes)


@aj.job("unset:parameters")
def update_user(changes: list[Update], reason: str, attempt: int = 1) -> dict[str, Any]:
    return dump(changes[0])


class UpdateJob(aj.Job[Update, dict[str, Any]]):
    name = "unset:class"

    async def perform(self, payload: Update, ctx: aj.JobContext) -> dict[str, Any]:
        return dump(payload)


@aj.job("unset:chunk", chunk=aj.Chunk(10))
async def update_chunk(updates: list[Update]) -> list[dict[str, Any]]:
    return [dump(changes) for changes in updates]


@aj.job("unset:continue")
async def continue_once(changes: Update, ctx: aj.DurableContext) -> dict[str, Any]:
    if changes.name:
        raise aj.ContinueAsNew(Update(id=changes.id, email=None))
    return dump(changes)


@aj.job("unset:isolated", isolation="process")
async def update_isolated(changes: Update) -> dict[str, Any]:
    child = await update.dispatch(changes)
    return await child.result()


@aj.job("unset:isolated-continue", isolation="process")
def continue_isolated(changes: Update, ctx: aj.DurableContext) -> dict[str, Any]:
    if changes.name:
        raise aj.ContinueAsNew(Update(id=changes.id, email=None))
    return dump(changes)
