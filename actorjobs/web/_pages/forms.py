"""Generate payload forms from a job's JSON Schema, and parse their submissions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

import orjson

from actorjobs import _codec as codec
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.payloads import ModelPayload
from actorjobs.errors import PayloadInvalid
from actorjobs.web._http import form_value
from actorjobs.web._render.formatting import format_json
from actorjobs.web._render.redaction import strip_secret_defaults

FIELD_PREFIX: Final = "field."
RAW_PAYLOAD_FIELD: Final = "payload"


@dataclass(frozen=True, slots=True, kw_only=True)
class Field:
    """A form input.

    Attributes:
        name: `field.<encoding>.<property>`, or `payload` for the entire payload. The
            encoding is `text`, `maybe` (text that is omitted if blank) or `json`.
        kind: The input type, one of `text`, `number`, `choice` and `json`.
        options: The values of a `choice` input.
    """

    name: str
    label: str
    kind: str
    value: str
    is_required: bool = False
    description: str = ""
    options: Sequence[str] = ()


def build_fields(schema: Mapping[str, Any], payload: Any, form: Mapping[str, Sequence[str]] | None) -> list[Field]:
    """Build one input per property of a JSON Schema, filled from `form` or else from `payload`.

    If the payload is not an object with properties, the result is a single JSON input.
    """
    properties = cast("dict[str, dict[str, Any]]", schema.get("properties") or {})
    submitted = {name: texts[0] for name, texts in (form or {}).items()}
    if not properties or not isinstance(payload, Mapping | None):
        text = submitted.get(RAW_PAYLOAD_FIELD, format_json(payload))
        return [Field(name=RAW_PAYLOAD_FIELD, label="Payload (JSON)", kind="json", value=text)]
    values = cast("Mapping[str, Any]", payload or {})
    required = schema.get("required", ())
    fields: list[Field] = []
    for name, subschema in properties.items():
        kind, encoding, options = _choose_input(subschema, schema.get("$defs", {}))
        input_name = f"{FIELD_PREFIX}{encoding}.{name}"
        value = values.get(name, subschema.get("default"))
        if value is None:
            text = ""
        elif encoding != "json" and isinstance(value, str):
            text = value
        else:
            text = format_json(value)
        fields.append(
            Field(
                name=input_name,
                label=name,
                kind=kind,
                value=submitted.get(input_name, text),
                is_required=name in required,
                description=str(subschema.get("description", "")),
                options=options,
            )
        )
    return fields


def payload_schema(definition: Definition) -> dict[str, Any]:
    """Return the JSON Schema of a job's payload, without the defaults of secret fields."""
    schema: dict[str, Any] = strip_secret_defaults(definition.payload.codec.json_schema(), definition.hidden_fields)
    return schema


def parse_payload(form: Mapping[str, Sequence[str]]) -> Any:
    """Parse a submitted form into a JSON value.

    Raises:
        PayloadInvalid: A JSON input does not contain valid JSON.
    """
    if RAW_PAYLOAD_FIELD in form:
        return codec.parse(form_value(form, RAW_PAYLOAD_FIELD) or "null")
    payload: dict[str, Any] = {}
    for input_name, [text, *_] in form.items():
        encoding, _, name = input_name.removeprefix(FIELD_PREFIX).partition(".")
        if not input_name.startswith(FIELD_PREFIX) or (encoding != "text" and not text.strip()):
            continue
        # Browsers submit line breaks as CRLF.
        payload[name] = _parse_json_field(name, text) if encoding == "json" else text.replace("\r\n", "\n")
    return payload


def parse_edit(form: Mapping[str, Sequence[str]], schema: Mapping[str, Any], shown: Any) -> Any:
    """Parse a form that `build_fields` filled from the payload `shown`, which may be `None`.

    An untouched input neither adds nor removes a field. Clearing the input of a nullable
    field sets it to `null`.

    Raises:
        PayloadInvalid: A JSON input does not contain valid JSON.
    """
    edited = parse_payload(form)
    if RAW_PAYLOAD_FIELD in form:
        return edited
    values = cast("Mapping[str, Any]", shown if isinstance(shown, Mapping) else {})
    for field in build_fields(schema, values, None):
        if field.name not in form:
            continue
        name = field.label
        text = form[field.name][0].replace("\r\n", "\n")
        is_untouched = text == field.value.replace("\r\n", "\n")
        if is_untouched and name in values:
            edited.setdefault(name, values[name])
        elif is_untouched and not field.is_required:
            edited.pop(name, None)
        elif not text.strip() and _is_nullable(schema["properties"][name], schema.get("$defs", {})):
            edited[name] = None
    return edited


def decode_payload(definition: Definition, value: Any) -> Any:
    """Decode a JSON value that uses field names, as the dashboard does, instead of aliases.

    Raises:
        PayloadInvalid: The value does not match the job's payload model.
    """
    payload = definition.payload
    return payload.codec.decode(orjson.dumps(value)) if isinstance(payload, ModelPayload) else value


def _parse_json_field(name: str, text: str) -> Any:
    try:
        return codec.parse(text)
    except PayloadInvalid as error:
        raise PayloadInvalid(f"{name}: {error}") from None


def _resolve(schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> Mapping[str, Any]:
    resolved: Mapping[str, Any] = definitions.get(str(schema.get("$ref", "")).rpartition("/")[2], schema)
    return resolved


def _is_nullable(schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> bool:
    schema = _resolve(schema, definitions)
    if variants := schema.get("anyOf") or schema.get("oneOf"):
        return any(_is_nullable(variant, definitions) for variant in variants)
    if "enum" in schema:
        return None in schema["enum"]
    return schema.get("type") in ("null", None)  # The schema of `Any` has no type.


def _choose_input(schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> tuple[str, str, Sequence[str]]:
    """Return the input type, the encoding and the options for a property."""
    schema = _resolve(schema, definitions)
    variants = [variant for variant in schema.get("anyOf", ()) if variant.get("type") != "null"]
    if len(variants) == 1:  # The property is nullable, so a blank input is not an empty string.
        kind, encoding, options = _choose_input(variants[0], definitions)
        return kind, "maybe" if encoding == "text" else encoding, options
    if "enum" in schema:
        return "choice", "json", [format_json(option) for option in schema["enum"]]
    match schema.get("type"):
        case "string":
            return "text", "text", ()
        case "integer" | "number":
            return "number", "json", ()
        case "boolean":
            return "choice", "json", ("true", "false")
        case _:
            return "json", "json", ()
