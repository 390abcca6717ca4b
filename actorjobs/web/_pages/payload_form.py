"""The form for a payload or a message, which the dispatch, replay and message pages share."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import tzinfo
from typing import Any, Final, cast
from urllib.parse import quote

from actorjobs import _codec as codec
from actorjobs._admin.operators.entries import EntryInvalid, Problem
from actorjobs._admin.operators.masks import restore_secrets
from actorjobs._admin.operators.shapes import Schema, Shape, build_schema
from actorjobs._codec.invalid_values import format_path
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.payloads import ModelPayload
from actorjobs._model.encoded import EncodedPayload
from actorjobs._model.unset_fields import UnsetFields
from actorjobs.errors import InvalidOption, PayloadInvalid, ResultInvalid
from actorjobs.web._forms.fields import InvalidFields
from actorjobs.web._pages.inputs import Input, normalize_line_breaks
from actorjobs.web._render.redaction import strip_secret_defaults

FIELD_PREFIX: Final = "field."
RAW_PAYLOAD_FIELD: Final = "payload"
MAX_FIELD_ERRORS: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Field:
    """An input as it is rendered, with its current text."""

    name: str
    label: str
    input: Input
    text: str


class PayloadForm:
    """A form with one input per field, or a single input for a value that has no fields.

    A submission starts from the shown value, and changes only the fields whose text differs.
    """

    def __init__(
        self,
        type_codec: codec.TypeCodec | None,
        hidden_fields: frozenset[str],
        zone: tzinfo,
        *,
        shown: Any = None,
        original: Any = None,
        edited: UnsetFields | None = None,
        name: str = RAW_PAYLOAD_FIELD,
    ) -> None:
        """Create a form.

        Args:
            type_codec: The codec of the declared type, if there is one.
            hidden_fields: The fields whose defaults must not be shown.
            zone: The page's time zone.
            shown: The redacted value to edit, or `None` for a new value.
            original: The same value with its secrets.
            edited: The record of the value to edit.
            name: The name of the input for a value that has no fields.
        """
        self._codec = type_codec
        self._name = name
        self._shown = shown
        self._original = original
        self._edited = edited
        schema = strip_secret_defaults(build_schema(type_codec), hidden_fields)
        shape = Shape.from_schema(schema)
        self._has_fields = _has_fields(shape) and isinstance(shown, dict | None)
        if self._has_fields:
            self._inputs = _build_inputs(shape, cast("dict[str, Any]", shown or {}), zone)
        else:
            self._inputs = {name: Input(path=(), shape=shape, shown=shown, zone=zone)}

    @property
    def is_typed(self) -> bool:
        """Whether the value has a declared type."""
        return self._codec is not None

    def read(self, submitted: Mapping[str, Sequence[str]]) -> Any:
        """Return the submitted value as valid JSON, with field names instead of aliases.

        Raises:
            EntryInvalid: The value is invalid.
            PayloadInvalid: The value cannot be stored, or the form was rendered for another type.
        """
        names = {name for name in submitted if name.startswith(FIELD_PREFIX) or name == self._name}
        if not names.issubset(self._inputs):
            raise PayloadInvalid("The fields have changed since this form was opened. Check them, and submit it again.")
        # The whole value has the key `None`, and a field has its name.
        values: dict[Any, Any] = dict(self._shown or {}) if self._has_fields else {None: self._shown}
        problems: list[Problem] = []
        for name, input_ in self._inputs.items():
            try:
                _apply_text(values, input_, _get_text(submitted, name, input_))
            except EntryInvalid as error:
                problems += error.problems
        try:
            value = restore_secrets(values if self._has_fields else values.get(None), self._shown, self._original)
        except EntryInvalid as error:
            raise EntryInvalid(*problems, *error.problems) from None
        unread = {problem.path[:1] for problem in problems}
        if self._codec is not None and (self._has_fields or not problems):
            errors = self._codec.list_errors(EncodedPayload(codec.encode(value), self._edited))
            problems += [Problem(path, message) for path, message in errors if path[:1] not in unread]
        if problems:
            raise EntryInvalid(*problems)
        return value

    def list_fields(self, submitted: Mapping[str, Sequence[str]] | None) -> list[Field]:
        """Return the fields to render, with the submitted texts if the form has failed."""
        return [
            Field(
                name=name,
                label=str(input_.path[0]) if input_.path else name.capitalize(),
                input=input_,
                text=_get_text(submitted or {}, name, input_),
            )
            for name, input_ in self._inputs.items()
        ]

    @contextmanager
    def attribute_errors(self, redact: Callable[[str], str] = str) -> Generator[None]:
        """Redact an error about the submitted value, and show each of its problems next to its field."""
        try:
            yield
        except EntryInvalid as error:
            messages: defaultdict[str, list[str]] = defaultdict(list)
            for problem in error.problems:
                name, message = self._locate(problem)
                messages[name].append(message)
            errors = {name: redact("; ".join(texts[:MAX_FIELD_ERRORS])) for name, texts in messages.items()}
            raise InvalidFields(errors, summary=redact(str(error))) from None
        except (PayloadInvalid, ResultInvalid, InvalidOption) as error:
            raise InvalidFields({"": redact(str(error))}) from None

    def _locate(self, problem: Problem) -> tuple[str, str]:
        """Return the name of the input that has a problem, or an empty name, and the message to show."""
        name = next((name for name, item in self._inputs.items() if problem.path[: len(item.path)] == item.path), "")
        inner_path = problem.path[len(self._inputs[name].path) :] if name else problem.path
        location = format_path("", inner_path).removeprefix(".")
        return name, f"{location}: {problem.message}" if location else problem.message


def _has_fields(shape: Shape) -> bool:
    """Return `True` for a single object type with declared fields, or with no fields at all."""
    if len(shape.variants) != 1:
        return False
    return bool(shape.variants[0].get("properties")) or shape.list_field_names({}) is not None


def _build_inputs(shape: Shape, values: Mapping[str, Any], zone: tzinfo) -> dict[str, Input]:
    """Build an input for each declared field, and for each other field that the value has."""
    [schema] = shape.variants
    declared = cast("Mapping[str, Schema]", schema["properties"])
    inputs: dict[str, Input] = {}
    for name in dict.fromkeys([*declared, *values]):
        field = declared.get(name, {})
        inputs[FIELD_PREFIX + quote(name)] = Input(
            path=(name,),
            shape=shape.get_member(values, name),
            shown=values.get(name, field.get("default")),
            zone=zone,
            is_required=name in schema.get("required", ()),
            is_declared=name in declared,
            description=str(field.get("description", "")),
        )
    return inputs


def _get_text(submitted: Mapping[str, Sequence[str]], name: str, input_: Input) -> str:
    return normalize_line_breaks(submitted[name][0]) if name in submitted else input_.text


def _apply_text(values: dict[Any, Any], input_: Input, text: str) -> None:
    """Set or remove the input's value, unless the input is untouched."""
    key = input_.path[0] if input_.path else None
    if text == input_.text:
        if input_.is_required and input_.shape.is_nullable:
            values.setdefault(key, None)
    elif not input_.is_blank(text):
        values[key] = input_.parse(text)
    elif input_.is_declared and input_.shape.is_nullable:
        values[key] = None
    else:
        values.pop(key, None)


def decode_payload(definition: Definition, value: Any, edited: UnsetFields | None = None) -> Any:
    """Decode a JSON value that uses field names, as the dashboard does, instead of aliases.

    Raises:
        PayloadInvalid: The value does not match the job's payload model.
    """
    if not isinstance(definition.payload, ModelPayload):
        return value
    return definition.payload.codec.decode(EncodedPayload(codec.encode(value), edited))
