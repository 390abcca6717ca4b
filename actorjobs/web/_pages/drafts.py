"""Prepare a run's payload for editing, and replay the run with the edited payload."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from actorjobs import _codec as codec
from actorjobs._admin.operators import entries
from actorjobs._admin.operators.masks import restore_secrets
from actorjobs._admin.replays import Replay
from actorjobs._codec.redaction import Redactor
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.versions.payloads import needs_upcast
from actorjobs._model.run import RAW_VERSION, Run, get_unset_fields
from actorjobs._runtime.runtime import get_admin, get_definitions
from actorjobs.errors import PayloadInvalid
from actorjobs.web._pages.payload_form import decode_payload
from actorjobs.web._request import RequestContext


@dataclass(frozen=True, slots=True, kw_only=True)
class Draft:
    """The starting point of an edit.

    Attributes:
        payload: The run's payload, upcast to the job's current version if possible.
        redacted: The same payload without its secrets.
        warning: The reason why the payload still has another version, or `None`.
    """

    run: Run
    definition: Definition
    payload: Any
    redacted: Any
    redactor: Redactor
    warning: str | None

    def read_json(self, entered: Any) -> Any:
        """Convert an edit from `load_exact` to a JSON payload with its secrets."""
        return restore_secrets(entries.read_payload(self.definition, entered), self.redacted, self.payload)


async def load_draft(ctx: RequestContext, run: Run) -> Draft:
    """Upcast and redact a run's payload, for a user who has the permission to edit it."""
    definition = get_definitions(ctx.runtime)[run.job]
    warning = None
    try:
        payload = await _upcast(ctx, definition, run)
    except PayloadInvalid as error:  # An edit is the way to recover such a run.
        payload = run.payload
        warning = f"{error} The form shows the stored values, so check every field."
    # An edit may be copied from the run's page, which also masks the secrets of the journal.
    whole = await get_admin(ctx.runtime).reports.load_redactor(run)
    # The stored payload is searched too, because the upcast may move a secret to an unmarked field.
    contents = run.payload, payload, run.result, run.constructor_args
    redactor = (await ctx.redactor.refresh()).for_job(run.job, *contents, others=[whole])
    redacted = await asyncio.to_thread(redactor.content, payload)
    warning = warning and redactor.text(warning)
    return Draft(run=run, definition=definition, payload=payload, redacted=redacted, redactor=redactor, warning=warning)


async def _upcast(ctx: RequestContext, definition: Definition, run: Run) -> Any:
    if run.version in (RAW_VERSION, definition.version):
        return run.payload
    if needs_upcast(definition, run.version) and await ctx.data.has_merged_result(run):
        raise PayloadInvalid("This chain link cannot be upcast, because its input may come from a newer release.")
    return codec.decode(definition.upcast_json(codec.encode(run.payload), run.version))


async def replay_edited(ctx: RequestContext, draft: Draft, read_payload: Callable[[], Any], **options: Any) -> Replay:
    """Replay a run with an edited payload and the options of `Runs.replay`. The caller must redact any error."""
    dispatcher = get_admin(ctx.runtime).dispatcher
    return await dispatcher.replay_edited(
        draft.run, lambda: decode_payload(draft.definition, read_payload(), get_unset_fields(draft.run)), **options
    )
