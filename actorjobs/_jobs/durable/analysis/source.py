"""Read the source code of handlers and their helpers, for static analysis."""

from __future__ import annotations

import ast
import builtins
import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any, TypeAlias

from actorjobs._jobs.definition import Definition

FunctionNode: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef


class Source:
    """The syntax tree of a function, and the names that it can see.

    Attributes:
        tree: The function's definition, with the line numbers of its file.
        path: The path of the file.
        owner: The job class if the function is one of its methods, or `None`.
    """

    def __init__(self, function: FunctionType, owner: type | None, cache: dict[object, Source | None]) -> None:
        self._lines, self._first_line = inspect.getsourcelines(function)
        # Unlike `textwrap.dedent`, an enclosing block also works if a string has unindented lines.
        is_indented = self._lines[0][0].isspace()
        module = ast.parse("if True:\n" * is_indented + "".join(self._lines))
        ast.increment_lineno(module, self._first_line - 1 - is_indented)
        self.tree: FunctionNode = next(node for node in ast.walk(module) if isinstance(node, FunctionNode))
        self.path = function.__code__.co_filename
        self.owner = owner
        self._package = _top_level_package(function)
        self._cache = cache
        self._local_names = {name for node in ast.walk(self.tree) for name in bound_names(node)}
        self._names: dict[str, Any] = {**vars(builtins), **function.__globals__}
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            try:
                self._names[name] = cell.cell_contents
            except ValueError:  # The enclosing function has not assigned the variable.
                self._local_names.add(name)
        if self.tree.name not in {name for node in walk_body(self.tree) for name in bound_names(node)}:
            self._local_names.discard(self.tree.name)

    def text(self, node: ast.expr) -> str:
        """Return the lines that an expression spans, including their comments."""
        return "".join(
            self._lines[node.lineno - self._first_line : (node.end_lineno or node.lineno) - self._first_line + 1]
        )

    def resolve(self, node: ast.expr) -> Any:
        """Return the value of a dotted name without running any code, or `None`."""
        match node:
            case ast.Name(id=name) if name not in self._local_names:
                return self._names.get(name)
            case ast.Attribute(value=parent, attr=name):
                holder = self.owner if self.is_self(parent) else self.resolve(parent)
                is_namespace = issubclass(type(holder), ModuleType | type)
                return inspect.getattr_static(holder, name, None) if is_namespace else None
            case _:
                return None

    def evaluate(self, node: ast.expr) -> Any:
        """Evaluate an expression in the function's scope.

        Returns:
            The value of the expression.

        Raises:
            LookupError: The expression contains a call or a local name.
        """
        if inspect.isfunction(resolved := self.resolve(node)):
            return resolved
        if isinstance(node, ast.Lambda):
            return lambda: None  # A lambda has no return annotation.
        for child in ast.walk(node):
            is_local_name = isinstance(child, ast.Name) and child.id in self._local_names
            if is_local_name or isinstance(child, ast.Call):
                raise LookupError
        return eval(ast.unparse(node), self._names)

    def is_self(self, node: ast.expr) -> bool:
        """Return `True` if the expression is the instance of the job class."""
        return self.owner is not None and isinstance(node, ast.Name) and node.id == "self"

    def find_helper(self, node: ast.expr) -> Source | None:
        """Return the source of the function that a name refers to, if it is in this package."""
        function = self.resolve(node)
        # `isinstance` would evaluate lazy objects such as Django's settings.
        if type(function) is not FunctionType or _top_level_package(function) != self._package:
            return None
        is_method = isinstance(node, ast.Attribute) and self.is_self(node.value)
        return _read(function, self.owner if is_method else None, self._cache)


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


def _top_level_package(function: Callable[..., Any]) -> str:
    return (function.__module__ or "").partition(".")[0]


def walk_body(function: FunctionNode) -> Iterator[ast.AST]:
    """Yield all nodes in the body of a function."""
    return (node for statement in function.body for node in ast.walk(statement))


def bound_names(node: ast.AST) -> tuple[str, ...]:
    """Return the names that a node itself defines or assigns."""
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
            return (name,)
        case ast.alias():
            return ((node.asname or node.name).partition(".")[0],)
        case _:
            bound = getattr(node, "name", None)  # Definitions, `except` clauses, and patterns have one.
            return (bound,) if isinstance(bound, str) else ()
