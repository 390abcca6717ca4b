"""Apply the application's policy to dispatches."""

from __future__ import annotations

from functools import partial

from actorjobs._engine.extensions import Authorizer
from actorjobs._engine.services import Services
from actorjobs._jobs.dispatch.routing import inherited_fields
from actorjobs._model.run import Envelope, parse_batch_id


def new_authorizer(services: Services) -> Authorizer | None:
    """Return the engine's `Authorizer`, or `None` if the runtime has no policy."""
    return partial(_authorize, services) if services.guard.has_policy else None


async def _authorize(services: Services, envelope: Envelope) -> None:
    """Authorize the dispatch, and read access to any runs and batches it refers to."""
    guard = services.guard
    store = services.store
    await guard.enqueue(envelope)
    ids = [dependency.id for dependency in envelope.after]
    run_ids = list(ids)
    if envelope.parent is not None and envelope.parent != inherited_fields().get("parent"):  # It was set by hand.
        run_ids.append(envelope.parent)
    if run_ids:
        for run in (await store.runs.resolve_existing(run_ids)).values():
            await guard.require_on("read", run)
    if envelope.batch is not None:
        ids.append(parse_batch_id(envelope.batch))
    if ids:
        for tenant in (await store.batches.tenants(ids)).values():
            await guard.require("read", "batch", tenant=tenant)
    if envelope.replay_of is not None:  # Setting `replay_of` by hand also modifies the original run.
        await guard.require_on("replay", await store.runs.get(envelope.replay_of), envelope)
