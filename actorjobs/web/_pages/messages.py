"""The forms that send a message to a durable run, for example to answer an approval."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

import orjson
from starlette.responses import Response

from actorjobs import _codec as codec
from actorjobs._admin.diagnostics.durable import find_open_entries
from actorjobs._admin.operators.entries import find_message_codec
from actorjobs._model.durable import MessageState, StepRecord
from actorjobs._model.run import Run
from actorjobs._runtime.runtime import get_definitions
from actorjobs.errors import RunStateConflict
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import form_value
from actorjobs.web._pages.payload_form import PayloadForm
from actorjobs.web._request import RequestContext

_TEXT: Final = codec.TypeCodec(str, what="message")


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageForm:
    """The form for one awaited message.

    Attributes:
        name: The redacted name of the message.
        key: The message's idempotency key, which identifies the wait that it answers.
    """

    name: str
    key: str
    payload: PayloadForm

    @property
    def id(self) -> str:
        """The ID of the dialog, which stays the same when the run's other waits end."""
        return self.key.replace("dashboard:", "send-")


def find_awaited_messages(open_entries: Sequence[StepRecord]) -> dict[str, str]:
    """Return the key of the form for each awaited message, by message name."""
    keys: dict[str, str] = {}
    for entry in open_entries:
        for name in entry.awaited_messages:
            digest = sha256(orjson.dumps([entry.name, entry.started_at, name])).hexdigest()
            keys.setdefault(name, f"dashboard:{digest[:24]}")
    return keys


def build_message_forms(
    ctx: RequestContext, run: Run, awaited: Mapping[str, str], redact: Callable[[str], str]
) -> list[MessageForm]:
    """Build the forms for the awaited messages, if the user may send them."""
    if "send" not in ctx.user.permissions:
        return []
    return [
        MessageForm(name=redact(name), key=key, payload=_build_form(ctx, _find_codec(ctx, run, name)))
        for name, key in awaited.items()
    ]


def _build_form(ctx: RequestContext, declared: codec.TypeCodec | None) -> PayloadForm:
    hidden_fields = frozenset[str]() if declared is None else declared.hidden_fields
    return PayloadForm(declared, hidden_fields, ctx.render.zone, name="value")


def _find_codec(ctx: RequestContext, run: Run, name: str) -> codec.TypeCodec | None:
    return find_message_codec(get_definitions(ctx.runtime).get(run.job), name)


async def send_message(ctx: RequestContext) -> Response:
    """Send a message to a run."""
    require(ctx.user, "send")
    run = await ctx.data.run(ctx.request.path_params["id"])
    submitted = await ctx.form()
    name = form_value(submitted, "name") or ""
    key = form_value(submitted, "key")
    if key is not None:
        name = await _find_unanswered(ctx, run, name, key)
    declared = _find_codec(ctx, run, name)
    if declared is None and form_value(submitted, "as_text"):  # The journal does not record the awaited type.
        declared = _TEXT
    form = _build_form(ctx, declared)
    with form.attribute_errors():
        value = form.read(submitted)
        if declared is not None:
            value = declared.validate_json(codec.encode(value))  # The inputs have field names instead of aliases.
        await ctx.runtime.runs.send(run.id, name, value, key=key)
    return ctx.render.redirect(f"/runs/{run.id}")


async def _find_unanswered(ctx: RequestContext, run: Run, shown_name: str, key: str) -> str:
    """Return the name of the message that a form is for, so that an outdated form cannot answer a later wait.

    Raises:
        RunStateConflict: The wait has ended or was answered after the form was rendered.
    """
    runs = ctx.runtime.runs
    awaited = find_awaited_messages(find_open_entries(run, await runs.steps(run.id)))
    messages = await runs.messages(run.id)
    is_answered = any(message.key == key and message.state is not MessageState.REJECTED for message in messages)
    name = next((name for name, form_key in awaited.items() if form_key == key), None)
    if is_answered or name is None:
        raise RunStateConflict(
            f"The run is no longer waiting for this {shown_name!r} message, so it was not sent. Reload the run's page."
        )
    return name
