"""Static analysis of the types of a handler's steps and messages."""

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
    """The step and message types that can be inferred from a job's source code.

    The types come from the job's declared messages and from calls such as
    `ctx.step("name", function)` and `ctx.wait_for("name", Type)`. The scan covers the
    handler and the functions that it references in the same package.
    """

    def __init__(self, handler: Callable[..., Any], messages: Mapping[str, TypeCodec]) -> None:
        self._types: defaultdict[str, list[TypeCodec]] = defaultdict(list)
        """Codecs by a glob pattern for the record name."""
        self._seen: set[object] = set()
        self._package = _top_level_package(handler)
        self._scan(handler)
        self._types |= {escape(wait_key(name)): [codec] for name, codec in messages.items()}

    def find_codecs(self, step: StepRecord) -> Sequence[TypeCodec]:
        """Return the codecs that may decode this record, or none if they are unknown."""
        name = step.name.rpartition("/")[2].partition("#")[0]
        matches = (codec for pattern, types in self._types.items() if fnmatchcase(name, pattern) for codec in types)
        return self._types.get(escape(name)) or list(matches)

    def find_incompatibility(self, step: StepRecord) -> str | None:
        """Return the reason that the handler cannot decode a record, or `None`.

        The reason never includes the record's values.
        """
        error_message = None
        for codec in self.find_codecs(step):
            try:
                codec.decode(step.result or "null")
                return None
            except ResultInvalid as error:
                error_message = f"{step.name}: {error}"
        return error_message

    def _scan(self, function: Callable[..., Any]) -> None:
        function = inspect.unwrap(function)
        if function in self._seen:
            return
        self._seen.add(function)
        try:
            tree = ast.parse(dedent(inspect.getsource(function)))
        except (OSError, TypeError, SyntaxError):
            return
        for node in ast.walk(tree):
            with suppress(Exception):  # Skip local names and types that JSON cannot represent.
                match node:
                    case ast.Call(func=ast.Attribute(attr="step" | "step_sync"), args=[name, work, *_]):
                        for pattern in _patterns(name):
                            self._types[pattern].append(return_codec(_evaluate(work, function)))
                    case ast.Call(func=ast.Attribute(attr="wait_for" | "wait_for_sync"), args=[name, kind, *_]):
                        for pattern in _patterns(name):
                            self._types[wait_key(pattern)].append(type_codec(_evaluate(kind, function)))
                    case ast.Name() | ast.Attribute():
                        referenced = _evaluate(node, function)
                        if inspect.isfunction(referenced) and _top_level_package(referenced) == self._package:
                            self._scan(referenced)
                    case _:
                        pass


def _top_level_package(function: Callable[..., Any]) -> str:
    return function.__module__.partition(".")[0]


def _patterns(name: ast.expr) -> Iterator[str]:
    """Yield glob patterns for a string, an f-string with literal text, or a tuple."""
    match name:
        case ast.Constant(value=str(text)):
            yield escape(text)
        case ast.JoinedStr(values=parts) if any(isinstance(part, ast.Constant) for part in parts):
            yield "".join(next(_patterns(part), "*") for part in parts)
        case ast.Tuple(elts=names):
            for part in names:
                yield from _patterns(part)
        case _:
            pass


def _evaluate(node: ast.expr, function: Any) -> Any:
    """Evaluate an expression in the function's module.

    Raises:
        LookupError: The expression contains a call or a local name.
    """
    if isinstance(node, ast.Lambda):
        return lambda: None  # A lambda has no return annotation.
    local_names = {*function.__code__.co_varnames, *function.__code__.co_cellvars, *function.__code__.co_freevars}
    if any(
        isinstance(child, ast.Call) or (isinstance(child, ast.Name) and child.id in local_names)
        for child in ast.walk(node)
    ):
        raise LookupError
    return eval(ast.unparse(node), function.__globals__)
