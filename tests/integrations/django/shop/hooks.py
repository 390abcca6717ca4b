"""Objects that the settings refer to by their dotted paths."""

from typing import Any

import actorjobs as aj

observed: list[tuple[str, str | None]] = []


class AddOne:
    async def __call__(self, ctx: aj.JobContext, call_next: Any) -> Any:
        return await call_next() + 1


async def add_tag(envelope: aj.Envelope, call_next: Any) -> Any:
    return await call_next(envelope.model_copy(update={"tags": ("checked",)}))


async def observe(observation: aj.types.Observation) -> None:
    observed.append((observation.event, observation.run_id))


class DenyGuests:
    async def allows(self, access: aj.types.Access) -> bool:
        return access.caller != "guest"
