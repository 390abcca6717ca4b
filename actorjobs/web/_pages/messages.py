"""The forms that send a message to a durable run, for example to answer an approval."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

import orjson
from starlette.responses import Response

from actorjobs import _codec as codec
from actorjobs._admin.diagnostics.durable import find_open_entries
from actorjobs._model.durable import MessageState, StepRecord
from actorjobs._model.run import Run
from actorjobs._runtime.runtime import get_definitions
from actorjobs.errors import PayloadInvalid, ResultInvalid, RunStateConflict
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import form_value
from actorjobs.web._pages.forms import Field, build_fields, parse_payload
from actorjobs.web._render.redaction import strip_secret_defaults
from actorjobs.web._request import RequestContext

MAX_FORMS: Final = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageForm:
    """The form for one awaited message.

    Attributes:
        key: The message's idempotency key, which identifies the wait that it answers.
        fields: The inputs for the properties of the declared type. If there are none,
            the form has a single input for `value`.
    """

    name: str
    key: str | None
    fields: Sequence[Field]
    value: str = ""


def find_awaited_messages(open_entries: Sequence[StepRecord]) -> dict[str, str]:
    """Return the key of the form for each awaited message, by message name."""
    keys: dict[str, str] = {}
    for entry in open_entries:
        for name in entry.awaited_messages:
            digest = sha256(orjson.dumps([entry.name, entry.started_at, name])).hexdigest()
            keys.setdefault(name, f"dashboard:{digest[:24]}")
    return keys


def build_message_forms(ctx: RequestContext, run: Run, awaited: Mapping[str, str]) -> list[MessageForm]:
    """Build the forms for the awaited messages, if the user may send them."""
    if "send" not in ctx.user.permissions:
        return []
    return [_build_form(ctx, run, name, key, {}) for name, key in list(awaited.items())[:MAX_FORMS]]


def _build_form(
    ctx: RequestContext, run: Run, name: str, key: str | None, submitted: Mapping[str, Sequence[str]]
) -> MessageForm:
    fields: list[Field] = []
    if (kind := _find_declared_type(ctx, run, name)) is not None:
        schema = strip_secret_defaults(kind.json_schema(), kind.hidden_fields)
        fields = build_fields(schema, None, submitted) if schema.get("properties") else []
    return MessageForm(name=name, key=key, fields=fields, value=form_value(submitted, "value") or "")


def _find_declared_type(ctx: RequestContext, run: Run, name: str) -> codec.TypeCodec | None:
    definition = get_definitions(ctx.runtime).get(run.job)
    return None if definition is None else definition.messages.get(name)


async def send_message(ctx: RequestContext) -> Response:
    """Send a message to a run, or render the form again if the message is invalid."""
    require(ctx.user, "send")
    run = await ctx.data.run(ctx.request.path_params["id"])
    submitted = await ctx.form()
    form = _build_form(ctx, run, form_value(submitted, "name") or "", form_value(submitted, "key"), submitted)
    if form.key is not None:
        await _check_unanswered(ctx, run, form)
    try:
        value = parse_payload(submitted) if form.fields else _parse_value(form.value)
        if form.fields and (kind := _find_declared_type(ctx, run, form.name)) is not None:
            value = kind.decode(orjson.dumps(value))  # The inputs have field names instead of aliases.
        await ctx.runtime.runs.send(run.id, form.name, value, key=form.key)
    except (PayloadInvalid, ResultInvalid) as error:
        return await ctx.render.page("message.html", run=run, form=form, error_message=str(error))
    return ctx.render.redirect(f"/runs/{run.id}")


def _parse_value(text: str) -> Any:
    """Parse JSON, or return text that does not look like JSON as a string.

    Raises:
        PayloadInvalid: The text is a malformed JSON object or array.
    """
    try:
        return codec.parse(text or "null")
    except PayloadInvalid:
        if text.lstrip().startswith(("{", "[")):
            raise
        return text


async def _check_unanswered(ctx: RequestContext, run: Run, form: MessageForm) -> None:
    """Keep an outdated form from answering a later wait for the same message.

    Raises:
        RunStateConflict: The wait has ended or was answered after the form was rendered.
    """
    runs = ctx.runtime.runs
    awaited = find_awaited_messages(find_open_entries(run, await runs.steps(run.id)))
    messages = await runs.messages(run.id)
    is_answered = any(message.key == form.key and message.state is not MessageState.REJECTED for message in messages)
    if is_answered or awaited.get(form.name) != form.key:
        raise RunStateConflict(
            f"The run is no longer waiting for this {form.name!r} message, so it was not sent. Reload the run's page."
        )
