"""Read the source code of handlers and their helpers."""

from __future__ import annotations

import ast
import builtins
import inspect
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

from actorjobs._jobs.definition import Definition


class Source:
    """The syntax tree of a function, and the names that it can see.

    Attributes:
        nodes: All nodes in the function's body.
    """

    def __init__(self, function: FunctionType, owner: type | None, cache: dict[object, Source | None]) -> None:
        """Parse a function. `owner` is the job class if the function is one of its methods."""
        tree = _parse(function)
        self.nodes = [node for statement in tree.body for node in ast.walk(statement)]
        self._owner = owner
        self._package = _top_level_package(function)
        self._cache = cache
        self._local_names = {name for node in ast.walk(tree) for name in _bound_names(node)}
        self._names: dict[str, Any] = {**vars(builtins), **function.__globals__}
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            try:
                self._names[name] = cell.cell_contents
            except ValueError:  # The enclosing function has not assigned the variable.
                self._local_names.add(name)
        if tree.name not in {name for node in self.nodes for name in _bound_names(node)}:
            self._local_names.discard(tree.name)

    def _resolve(self, node: ast.expr) -> Any:
        """Return the value of a dotted name without running any code, or `None`."""
        match node:
            case ast.Name(id=name) if name not in self._local_names:
                return self._names.get(name)
            case ast.Attribute(value=parent, attr=name):
                holder = self._owner if self._is_self(parent) else self._resolve(parent)
                is_namespace = issubclass(type(holder), ModuleType | type)
                return inspect.getattr_static(holder, name, None) if is_namespace else None
            case _:
                return None

    def evaluate(self, node: ast.expr) -> Any:
        """Evaluate an expression in the function's scope.

        Raises:
            LookupError: The expression contains a call or a local name.
        """
        if inspect.isfunction(resolved := self._resolve(node)):
            return resolved
        if isinstance(node, ast.Lambda):
            return lambda: None  # A lambda has no return annotation.
        for child in ast.walk(node):
            is_local_name = isinstance(child, ast.Name) and child.id in self._local_names
            if is_local_name or isinstance(child, ast.Call):
                raise LookupError
        return eval(ast.unparse(node), self._names)

    def _is_self(self, node: ast.expr) -> bool:
        """Return `True` if the expression is the instance of the job class."""
        return self._owner is not None and isinstance(node, ast.Name) and node.id == "self"

    def find_helper(self, node: ast.expr) -> Source | None:
        """Return the source of the function that a name refers to, if it is in this package."""
        function = self._resolve(node)
        # `isinstance` would evaluate lazy objects such as Django's settings.
        if type(function) is not FunctionType or _top_level_package(function) != self._package:
            return None
        is_method = isinstance(node, ast.Attribute) and self._is_self(node.value)
        return _read(function, self._owner if is_method else None, self._cache)


def read_handler(definition: Definition) -> Source | None:
    """Return the source of a job's handler, or `None` if it is not available."""
    return _read(definition.handler, getattr(definition, "cls", None), {})


def _read(function: Callable[..., Any], owner: type | None, cache: dict[object, Source | None]) -> Source | None:
    function = inspect.unwrap(function)
    if function not in cache:
        cache[function] = None
        if isinstance(function, FunctionType) and function.__name__ != "<lambda>":
            with suppress(OSError, SyntaxError, StopIteration):  # The file is missing, or has changed since its import.
                cache[function] = Source(function, owner, cache)
    return cache[function]


def _parse(function: FunctionType) -> ast.FunctionDef | ast.AsyncFunctionDef:
    text = inspect.getsource(function)
    if text[0].isspace():
        # Unlike `textwrap.dedent`, an enclosing block also works if a string has unindented lines.
        text = f"if True:\n{text}"
    return next(node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))


def _top_level_package(function: Callable[..., Any]) -> str:
    return (function.__module__ or "").partition(".")[0]


def _bound_names(node: ast.AST) -> tuple[str, ...]:
    """Return the names that a node itself defines or assigns."""
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
            return (name,)
        case ast.alias():
            return ((node.asname or node.name).partition(".")[0],)
        case _:
            bound = getattr(node, "name", None)  # Definitions, `except` clauses, and patterns have one.
            return (bound,) if isinstance(bound, str) else ()
