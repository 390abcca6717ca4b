"""Infer the types of a handler's steps and messages, for `check --against-pending`."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Callable, Sequence
from datetime import datetime
from fnmatch import fnmatchcase
from glob import escape
from typing import Any, TypeAlias

from actorjobs._admin.diagnostics.handler_source import Source, read_handler
from actorjobs._codec import TypeCodec
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.durable.values import message_codec, return_codec, type_codec
from actorjobs._model.durable import StepKind, StepRecord, StepState
from actorjobs._model.encoded import Encoded
from actorjobs.errors import ResultInvalid

_Codecs: TypeAlias = "defaultdict[str, list[TypeCodec | None]]"
"""Codecs by a glob pattern for the name. `None` stands for an unknown type."""


def has_user_value(step: StepRecord) -> bool:
    """Return `True` if the record holds a step's result or a received message."""
    is_message = step.kind is StepKind.WAIT and step.source is not None and step.other_run is None
    return step.state is StepState.DONE and (step.kind in (StepKind.STEP, StepKind.COMPENSATION) or is_message)


class StepTypes:
    """The step and message types that can be inferred from a job's source code.

    The types come from the job's declared messages and from calls such as
    `ctx.step("name", function)` and `ctx.wait_for("name", Type)`. The scan covers the
    handler and the functions that it references in the same package.
    """

    def __init__(self, definition: Definition) -> None:
        self._declared = definition.messages
        self._steps: _Codecs = defaultdict(list)
        self._messages: _Codecs = defaultdict(list)
        self._seen: set[Source] = set()
        self._scan(read_handler(definition))
        for name, codec in self._declared.items():
            self._messages.setdefault(escape(name), [codec])

    def find_codecs(self, step: StepRecord) -> Sequence[TypeCodec]:
        """Return the codecs that may decode this record, or none if they are unknown."""
        if step.kind is StepKind.WAIT:
            return _look_up(self._messages, [step.source or ""])
        # A slash may end the prefix of a scope, or be part of the step's own name.
        parts = step.name.split("/")
        return _look_up(self._steps, ["/".join(parts[start:]) for start in range(len(parts))])

    def find_incompatibility(self, step: StepRecord, result: Encoded) -> str | None:
        """Return the reason that the handler cannot decode a record, or `None`.

        The reason never includes the record's values.
        """
        reason = None
        for codec in self.find_codecs(step):
            try:
                codec.decode(result)
                return None
            except ResultInvalid as error:
                reason = f"{step.name}: {error}"
        return reason

    def _scan(self, source: Source | None) -> None:
        if source is None or source in self._seen:
            return
        self._seen.add(source)
        for node in source.nodes:
            match node:
                case ast.Call(func=ast.Attribute(attr=method), args=[name, *arguments]):
                    arguments += [keyword.value for keyword in node.keywords if keyword.arg == "kind"]
                    self._add_call(source, method.removesuffix("_sync"), name, arguments)
                case ast.Name() | ast.Attribute():
                    self._scan(source.find_helper(node))
                case _:
                    pass

    def _add_call(self, source: Source, method: str, name: ast.expr, arguments: Sequence[ast.expr]) -> None:
        if method in ("step", "compensate") and arguments:
            _add(self._steps, name, lambda: return_codec(source.evaluate(arguments[0])))
        elif method == "now":
            _add(self._steps, name, lambda: type_codec(datetime))
        elif method == "wait_for":
            self._add_message(source, name, *arguments[:1])
        elif method == "wait_any":
            for argument in arguments:
                match argument:
                    case ast.Tuple(elts=[message, kind]):
                        self._add_message(source, message, kind)
                    case _:
                        self._add_message(source, argument)

    def _add_message(self, source: Source, name: ast.expr, kind: ast.expr | None = None) -> None:
        if kind is not None and not (isinstance(kind, ast.Constant) and kind.value is None):
            _add(self._messages, name, lambda: message_codec(source.evaluate(kind)))
        elif not self._declared:
            _add(self._messages, name, lambda: message_codec(Any))


def _add(codecs: _Codecs, name: ast.expr, get_codec: Callable[[], TypeCodec]) -> None:
    pattern = _pattern(name)
    if pattern is not None:
        try:
            codecs[pattern].append(get_codec())
        except Exception:  # The expression has a local name, or JSON cannot represent the type.
            codecs[pattern].append(None)


def _look_up(codecs: _Codecs, names: Sequence[str]) -> list[TypeCodec]:
    """Return the codecs for any of the names, preferring exact matches to patterns."""
    patterns = [escape(name) for name in names if escape(name) in codecs]
    if not patterns:
        for pattern in codecs:
            if any(fnmatchcase(name, pattern) for name in names):
                patterns.append(pattern)
    matches: list[TypeCodec] = []
    for pattern in patterns:
        for codec in codecs[pattern]:
            if codec is None:
                return []
            matches.append(codec)
    return matches


def _pattern(name: ast.expr) -> str | None:
    """Return a glob pattern for a string, or for an f-string with literal text."""
    match name:
        case ast.Constant(value=str(text)):
            return escape(text)
        case ast.JoinedStr(values=parts) if any(isinstance(part, ast.Constant) for part in parts):
            return "".join(_pattern(part) or "*" for part in parts)
        case _:
            return None
