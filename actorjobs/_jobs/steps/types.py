"""Which types the steps and messages of a handler have, as far as its code says so."""

from __future__ import annotations

import ast
import inspect
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from glob import escape
from textwrap import dedent
from typing import Any

from actorjobs._codec import TypeCodec
from actorjobs._jobs.steps.names import wait_key
from actorjobs._jobs.steps.values import return_codec, type_codec
from actorjobs._model.run import StepRecord
from actorjobs.errors import ResultInvalid


class StepTypes:
    """Knows the declared messages of a job, and calls like `ctx.step("name", function)` and `ctx.wait_for("name",
    Type)` in its handler and in the functions of its package that this names."""

    def __init__(self, handler: Callable[..., Any], messages: Mapping[str, TypeCodec]) -> None:
        self._types = defaultdict[str, list[TypeCodec]](list)
        """By a pattern for the name of the record."""
        self._seen = set[object]()
        self._package = _package_of(handler)
        self._read(handler)
        self._types |= {escape(wait_key(name)): [one] for name, one in messages.items()}

    def of(self, step: StepRecord) -> Sequence[TypeCodec]:
        """The types that the code may read this record with; empty if the code does not say."""
        name = step.name.rpartition("/")[2].partition("#")[0]
        alike = (one for pattern, types in self._types.items() if fnmatchcase(name, pattern) for one in types)
        return self._types.get(escape(name)) or [*alike]

    def find_incompatibility(self, step: StepRecord) -> str | None:
        """Why the handler could not read a record of an earlier attempt, without any value of it. None if it could."""
        why = None
        for one in self.of(step):
            try:
                one.decode(step.result or "null")
                return None
            except ResultInvalid as error:
                why = f"{step.name}: {error}"
        return why

    def _read(self, function: Callable[..., Any]) -> None:
        function = inspect.unwrap(function)
        if function in self._seen:
            return
        self._seen.add(function)
        try:
            tree = ast.parse(dedent(inspect.getsource(function)))
        except (OSError, TypeError, SyntaxError):
            return
        for node in ast.walk(tree):
            with suppress(Exception):  # a local name, or a type that no JSON can hold: the record is not checked
                match node:
                    case ast.Call(func=ast.Attribute(attr="step" | "step_sync"), args=[name, work, *_]):
                        for pattern in _patterns(name):
                            self._types[pattern].append(return_codec(_value(work, function)))
                    case ast.Call(func=ast.Attribute(attr="wait_for" | "wait_for_sync"), args=[name, kind, *_]):
                        for pattern in _patterns(name):
                            self._types[wait_key(pattern)].append(type_codec(_value(kind, function)))
                    case ast.Name() | ast.Attribute():
                        other = _value(node, function)
                        if inspect.isfunction(other) and _package_of(other) == self._package:
                            self._read(other)
                    case _:
                        pass


def _package_of(function: Callable[..., Any]) -> str:
    return function.__module__.partition(".")[0]


def _patterns(name: ast.expr) -> Iterator[str]:
    """For a text, an f-string with some text in it, or several of these."""
    match name:
        case ast.Constant(value=str(text)):
            yield escape(text)
        case ast.JoinedStr(values=parts) if any(isinstance(one, ast.Constant) for one in parts):
            yield "".join(next(_patterns(one), "*") for one in parts)
        case ast.Tuple(elts=names):
            for one in names:
                yield from _patterns(one)
        case _:
            pass


def _value(node: ast.expr, function: Any) -> Any:
    """What this stands for in the module of the function. Raises an error for a call and for a local name."""
    if isinstance(node, ast.Lambda):
        return lambda: None  # it has no type
    own = {*function.__code__.co_varnames, *function.__code__.co_cellvars, *function.__code__.co_freevars}
    if any(isinstance(one, ast.Call) or (isinstance(one, ast.Name) and one.id in own) for one in ast.walk(node)):
        raise LookupError
    return eval(ast.unparse(node), function.__globals__)
