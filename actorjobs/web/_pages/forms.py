"""Forms for payloads, made from the JSON Schema of a job."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

import orjson

from actorjobs import _codec as codec
from actorjobs._jobs import Definition
from actorjobs._jobs.payloads import ModelPayload
from actorjobs.errors import PayloadInvalid
from actorjobs.web._http import first
from actorjobs.web._render.formatting import json_text
from actorjobs.web._render.redaction import without_defaults

PREFIX: Final = "field."
WHOLE: Final = "payload"


@dataclass(frozen=True, slots=True, kw_only=True)
class Field:
    """One input. How its text is read stands in its name: as `text`, as text that is left out if it is empty (`maybe`),
    or as `json`. A `choice` has `options`."""

    name: str
    label: str
    kind: str
    value: str
    is_required: bool = False
    about: str = ""
    options: Sequence[str] = ()


def build_fields(
    definition: Definition | None, value: Any, form: Mapping[str, Sequence[str]] | None = None
) -> list[Field]:
    """An input for each property, with what `value` has there, or with what somebody has entered in `form`. One for the
    whole, if the job is not known here or its payload is no object with properties."""
    schema = payload_schema(definition) if definition is not None else {}
    properties = cast("dict[str, dict[str, Any]]", schema.get("properties") or {})
    entered = {name: texts[0] for name, texts in (form or {}).items()}
    if not properties or not isinstance(value, Mapping | None):
        text = entered.get(WHOLE, json_text(value))
        return [Field(name=WHOLE, label="Payload, as JSON", kind="json", value=text)]
    given, required = cast("Mapping[str, Any]", value or {}), schema.get("required", ())
    found: list[Field] = []
    for name, one in properties.items():
        kind, reads, options = _kind(one, schema.get("$defs", {}))
        full = f"{PREFIX}{reads}.{name}"
        shown = given.get(name, one.get("default"))
        text = "" if shown is None else shown if reads != "json" and isinstance(shown, str) else json_text(shown)
        found.append(
            Field(
                name=full,
                label=name,
                kind=kind,
                value=entered.get(full, text),
                is_required=name in required,
                about=str(one.get("description", "")),
                options=options,
            )
        )
    return found


def payload_schema(definition: Definition) -> dict[str, Any]:
    """The JSON Schema of a job's payload, without defaults that are secret."""
    schema: dict[str, Any] = without_defaults(definition.payload.codec.json_schema(), definition.hidden_fields)
    return schema


def parse_payload(form: Mapping[str, Sequence[str]]) -> Any:
    """The JSON value that a form has. `PayloadInvalid` for what is no JSON."""
    if WHOLE in form:
        return codec.parse(first(form, WHOLE) or "null")
    payload: dict[str, Any] = {}
    for full, [text, *_] in form.items():
        reads, _, name = full.removeprefix(PREFIX).partition(".")
        if not full.startswith(PREFIX) or (reads != "text" and not text.strip()):
            continue
        # Browsers send each end of a line as two characters.
        payload[name] = _json(name, text) if reads == "json" else text.replace("\r\n", "\n")
    return payload


def typed(definition: Definition, value: Any) -> Any:
    """The payload with the names that are shown, which are those of the fields and not their aliases. `PayloadInvalid`
    if it does not fit."""
    payload = definition.payload
    return payload.codec.decode(orjson.dumps(value)) if isinstance(payload, ModelPayload) else value


def _json(name: str, text: str) -> Any:
    try:
        return codec.parse(text)
    except PayloadInvalid as error:
        raise PayloadInvalid(f"{name}: {error}") from None


def _kind(schema: Mapping[str, Any], known: Mapping[str, Any]) -> tuple[str, str, Sequence[str]]:
    """What input a property gets, how its text is read, and the options of a choice."""
    schema = known.get(str(schema.get("$ref", "")).rpartition("/")[2], schema)
    others = [one for one in schema.get("anyOf", ()) if one.get("type") != "null"]
    if len(others) == 1:  # it may be left out
        kind, reads, options = _kind(others[0], known)
        return kind, "maybe" if reads == "text" else reads, options
    if "enum" in schema:
        return "choice", "json", [json_text(option) for option in schema["enum"]]
    match schema.get("type"):
        case "string":
            return "text", "text", ()
        case "integer" | "number":
            return "number", "json", ()
        case "boolean":
            return "choice", "json", ("true", "false")
        case _:
            return "json", "json", ()
