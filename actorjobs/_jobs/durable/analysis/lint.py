"""Find common mistakes in durable handlers by reading their source code.

The analysis follows the context from a handler into the functions of the same package
that it calls. A violation fails `actorjobs check`, so uncertain cases are not reported.
"""

from __future__ import annotations

import ast
import asyncio
import logging
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import anyio

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.durable.analysis.function import (
    STEPS,
    WAITS,
    Comprehension,
    Function,
    assigned_values,
    enter,
    enter_handler,
)
from actorjobs._jobs.durable.analysis.keys import find_steps_with_run_key
from actorjobs._jobs.durable.analysis.source import FunctionNode
from actorjobs._jobs.handler.context import DURABLE_METHODS
from actorjobs.errors import InvalidOption, PayloadInvalid, ResultInvalid, RunCanceled, RunFailed, StepFailed

logger = logging.getLogger("actorjobs.runtime")

IGNORE_COMMENT = "# actorjobs: ignore"

_IGNORE = re.compile(r"#\s*actorjobs:\s*ignore\b")
_TASK_FUNCTIONS = (asyncio.gather, asyncio.ensure_future, asyncio.wait, asyncio.as_completed, asyncio.shield)
_TIMEOUT_BLOCKS = (asyncio.timeout, asyncio.timeout_at, anyio.fail_after, anyio.move_on_after)
_USE_GATHER = "runs operations in a separate task, which is rejected. Use ctx.gather(*coroutines)."
_USE_TIMEOUT = (
    "cancels operations, which is rejected. Use ctx.options(timeout=...).step(...) or ctx.wait_for(..., timeout=...)."
)
_PLAIN_STEP = (
    "A plain step or dispatch in an `except` block is not a compensation, and a cancellation can skip it. "
    "If it undoes earlier work, use ctx.compensate(...). Otherwise, use ctx.options(shield=True).step(...)."
)
_SHARED_KEY = (
    "ctx.idempotency_key is read outside this step, where it is the same for every step, "
    "so a service may ignore all requests but the first."
)
_READ_IN_STEP = (
    "Read aj.current_context().idempotency_key inside the step's function. If the result is plain JSON, "
    'a lambda also works, as in ctx.step("charge", lambda: charge(key=ctx.idempotency_key)).'
)
_READ_IN_CHILD = "Read ctx.idempotency_key inside the child's handler. A named dispatch needs no key of its own."

_key_warnings: WeakKeyDictionary[object, set[Violation]] = WeakKeyDictionary()
"""The results of `lint_keys`, by handler function or job class."""


@dataclass(frozen=True, order=True, slots=True)
class Violation:
    """A mistake in a handler, with a message that shows the form to write instead."""

    path: str
    line: int
    message: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.message}"


class Findings(NamedTuple):
    """The certain and the possible mistakes in handlers, ordered by file and line."""

    violations: list[Violation]
    warnings: list[Violation]


def lint(definitions: Iterable[Definition]) -> Findings:
    """Return the mistakes in the handlers of these jobs."""
    violations: set[Violation] = set()
    warnings: set[Violation] = set()
    for definition in definitions:
        handler = enter_handler(definition)
        if handler is not None:
            linter = _Linter(definition)
            linter.check_function(handler, None)
            violations |= linter.violations
            warnings |= linter.warnings.union(lint_keys([definition]))
    return Findings(sorted(violations), sorted(warnings))


def lint_keys(definitions: Iterable[Definition]) -> list[Violation]:
    """Return a warning for each step that receives the run's idempotency key.

    Workers call this at startup, so it analyzes each handler once and never raises.
    """
    warnings: set[Violation] = set()
    for definition in definitions:
        if not definition.is_durable:
            continue
        # Each runtime may have its own copy of a definition, and job classes may share `perform`.
        job = getattr(definition, "cls", definition.handler)
        if job not in _key_warnings:
            try:
                _key_warnings[job] = set(_check_keys(definition))
            except Exception:  # For example, the file has changed since its import.
                logger.debug("Cannot analyze the handler of %s", definition.name, exc_info=True)
                _key_warnings[job] = set()
        warnings |= _key_warnings[job]
    return sorted(warnings)


def _check_keys(definition: Definition) -> Iterator[Violation]:
    handler = enter_handler(definition)
    if handler is None:
        return
    for function, call in find_steps_with_run_key(handler):
        if not _IGNORE.search(function.source.text(call)):
            advice = _READ_IN_CHILD if function.method(call) == "dispatch" else _READ_IN_STEP
            yield Violation(function.source.path, call.lineno, f"{_SHARED_KEY} {advice}")


class _Loop(NamedTuple):
    """A loop that reaches the current node in every iteration.

    Attributes:
        is_concurrent: Whether each iteration is a branch of `ctx.gather`.
        can_exit: Whether a `break`, `return`, or `raise` after the node ends the loop.
    """

    is_concurrent: bool = False
    can_exit: bool = True


class _Linter:
    """The analysis of one job."""

    def __init__(self, definition: Definition) -> None:
        self.violations: set[Violation] = set()
        self.warnings: set[Violation] = set()
        self._is_durable = definition.is_durable
        self._seen: set[tuple[Function, _Loop | None]] = set()
        self._has_own_tasks = False
        """Whether the handler has entered `ctx.branches`, which permits other tasks."""

    def check_function(self, function: Function, loop: _Loop | None) -> None:
        if (function, loop) not in self._seen:
            self._seen.add((function, loop))
            self._visit_block(function, function.tree.body, loop)

    def _report(self, function: Function, node: ast.expr, message: str) -> None:
        if not _IGNORE.search(function.source.text(node)):
            self.violations.add(Violation(function.source.path, node.lineno, message))

    def _visit_block(self, function: Function, block: Sequence[ast.stmt], loop: _Loop | None) -> None:
        if loop is not None and loop.can_exit and _exits(block):
            loop = None
        for statement in block:
            self._visit(function, statement, loop)
            # Like an `if`, a guard clause may let only one iteration through.
            guards = ast.Continue if loop is None or loop.can_exit else ast.Continue | ast.Return
            if any(isinstance(node, guards) or function.method(node) == "scope" for node in _unscoped(statement)):
                loop = None

    def _visit(self, function: Function, node: ast.AST, loop: _Loop | None) -> None:
        """Check a node and its children. `loop` is `None` unless the node is repeated."""
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                self.check_function(enter(function.source, node, function.inherited_by(node)), None)
            case ast.Lambda() | ast.ClassDef():
                pass
            case ast.For() | ast.AsyncFor() | ast.While():
                self._visit(function, *((node.test, _Loop()) if isinstance(node, ast.While) else (node.iter, loop)))
                self._visit_block(function, node.body, _Loop())
                self._visit_block(function, node.orelse, None)
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                self._visit_comprehension(function, node, _Loop(can_exit=False))
            case ast.With() | ast.AsyncWith():
                self._visit_with(function, node, loop)
            case ast.Try() | ast.TryStar():
                self._check_except(function, node)
                for handler in node.handlers:
                    if self._is_durable and any(isinstance(child, ast.Raise) for child in _unscoped(handler)):
                        self._warn_about_plain_steps(function, handler.body, set())
                # If a handler falls through, the loop continues even though the body ends in `break`.
                is_retry = loop is not None and not all(_exits(handler.body) for handler in node.handlers)
                if loop is not None and loop.can_exit and not is_retry and _exits(node.orelse + node.finalbody):
                    loop = None
                self._visit_block(function, node.body, _Loop(can_exit=False) if is_retry else loop)
                for block in (*(handler.body for handler in node.handlers), node.orelse, node.finalbody):
                    self._visit_block(function, block, None)
            case ast.If() | ast.IfExp() | ast.Match() | ast.BoolOp():
                condition, *branches = ast.iter_child_nodes(node) if not isinstance(node, ast.BoolOp) else node.values
                self._visit(function, condition, loop)
                for branch in branches:
                    self._visit(function, branch, None)
            case ast.Call():
                self._visit_call(function, node, loop)
            case _:
                for child in ast.iter_child_nodes(node):
                    self._visit(function, child, loop)

    def _visit_comprehension(self, function: Function, node: Comprehension, loop: _Loop) -> None:
        is_filtered = any(generator.ifs for generator in node.generators)
        for child in ast.iter_child_nodes(node):
            self._visit(function, child, None if is_filtered or isinstance(child, ast.comprehension) else loop)

    def _visit_with(self, function: Function, node: ast.With | ast.AsyncWith, loop: _Loop | None) -> None:
        had_own_tasks = self._has_own_tasks
        for manager in (item.context_expr for item in node.items):
            self._visit(function, manager, loop)
            self._has_own_tasks |= function.method(manager) == "branches"
            if not isinstance(manager, ast.Call):
                continue
            if _is_among(function.source.resolve(manager.func), _TIMEOUT_BLOCKS):
                if self._is_durable and any(_has_operations(function, statement, set()) for statement in node.body):
                    self._report(function, manager, f"{ast.unparse(manager.func)}() {_USE_TIMEOUT}")
            elif any(map(function.is_context, ast.walk(manager))):  # It is a scope, or it may open one.
                loop = loop if function.method(manager) == "scope" and function.constant_name(manager) else None
        self._visit_block(function, node.body, loop)
        self._has_own_tasks = had_own_tasks

    def _visit_call(self, function: Function, call: ast.Call, loop: _Loop | None) -> None:
        method = function.method(call)
        if self._is_durable:
            self._check_name(function, call, loop)
            self._check_tasks(function, call)
        elif (
            isinstance(call.func, ast.Attribute) and function.is_context(call.func.value) and method in DURABLE_METHODS
        ):
            self._report(
                function,
                call,
                f"JobContext has no method {call.func.attr}(). "
                "Annotate the handler's context as ctx: aj.DurableContext.",
            )
        if (callee := function.callee(call)) is not None:
            # A decorator may open a scope.
            is_repeated = loop is not None and not callee.tree.decorator_list
            self.check_function(callee, loop._replace(can_exit=False) if loop and is_repeated else None)
        for child in ast.iter_child_nodes(call):
            if method == "gather" and isinstance(child, ast.Starred) and isinstance(child.value, Comprehension):
                self._visit_comprehension(function, child.value, _Loop(is_concurrent=True, can_exit=False))
            else:
                self._visit(function, child, loop)

    def _check_name(self, function: Function, call: ast.Call, loop: _Loop | None) -> None:
        operation = function.operation(call)
        name = function.constant_name(call)
        if loop is None or name is None:
            return
        if operation in STEPS:
            self._report(
                function,
                call,
                f"The step name {name!r} is used in every iteration of a loop, but can be used only once per run. "
                f'Include the item in the name, as in f"{name} {{item.id}}", or use `with ctx.scope(item.id):`.',
            )
        elif operation in WAITS and loop.is_concurrent:
            self._report(
                function,
                call,
                f"The name {name!r} is used in every branch of ctx.gather(), but can repeat only within one branch. "
                "Use `with ctx.scope(item.id):` inside each branch.",
            )

    def _check_tasks(self, function: Function, call: ast.Call) -> None:
        target = function.source.resolve(call.func)
        method = call.func.attr if isinstance(call.func, ast.Attribute) else None
        if target is asyncio.wait_for:  # noqa: TID251
            advice = _USE_TIMEOUT
        elif method in ("create_task", "start_soon") or _is_among(target, (asyncio.create_task, *_TASK_FUNCTIONS)):
            advice = _USE_GATHER
        else:
            return
        arguments = call.args
        if method == "start_soon" and arguments:  # anyio takes the function and its arguments separately.
            arguments = [ast.Call(func=arguments[0], args=arguments[1:], keywords=[])]
        if not self._has_own_tasks and any(_is_unawaited_operation(function, argument) for argument in arguments):
            self._report(function, call, f"{ast.unparse(call.func)}() {advice}")

    def _check_except(self, function: Function, node: ast.Try | ast.TryStar) -> None:
        has_step = any(function.operation(child) in STEPS for line in node.body for child in ast.walk(line))
        if not (self._is_durable and has_step and all(_only_runs_operations(function, line) for line in node.body)):
            return
        for caught in (handler.type for handler in node.handlers if handler.type is not None):
            classes = caught.elts if isinstance(caught, ast.Tuple) else [caught]
            if all(_never_matches(function.source.resolve(kind)) for kind in classes):
                names = ", ".join(map(ast.unparse, classes))
                self._report(
                    function,
                    caught,
                    f"`except {ast.unparse(caught)}` never matches, because a failed step raises StepFailed. "
                    f"Use `except aj.StepFailed as error:` and test error.matches({names}).",
                )

    def _warn_about_plain_steps(self, function: Function, block: Sequence[ast.stmt], seen: set[Function]) -> None:
        for call in (node for statement in block for node in _unscoped(statement) if isinstance(node, ast.Call)):
            if _IGNORE.search(function.source.text(call)):
                continue
            if function.operation(call) in ("step", "dispatch") and not _is_shielded(call):
                self.warnings.add(Violation(function.source.path, call.lineno, _PLAIN_STEP))
            elif (callee := function.callee(call)) is not None and callee not in seen:
                seen.add(callee)
                self._warn_about_plain_steps(callee, callee.tree.body, seen)


def _is_shielded(call: ast.Call) -> bool:
    options = (node for node in ast.walk(call.func) if isinstance(node, ast.keyword))
    return any(option.arg == "shield" and ast.unparse(option.value) != "False" for option in options)


def _is_among(value: object, candidates: Sequence[object]) -> bool:
    return any(value is candidate for candidate in candidates)


def _exits(block: Sequence[ast.stmt]) -> bool:
    """Return `True` if a block always leaves the loop."""
    match block:
        case [*_, ast.Break() | ast.Return() | ast.Raise()]:
            return True
        case [*_, ast.If(body=body, orelse=orelse)]:
            return _exits(body) and _exits(orelse)
        case [*_, ast.With(body=body) | ast.AsyncWith(body=body)]:
            return _exits(body)
        case [*_, ast.Try() as last]:
            return _exits(last.body + last.orelse) and all(_exits(handler.body) for handler in last.handlers)
        case _:
            return False


def _unscoped(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a statement's nodes, except for nested functions and the items of `with`."""
    yield node
    for child in () if isinstance(node, FunctionNode) else ast.iter_child_nodes(node):
        if not isinstance(child, ast.withitem):
            yield from _unscoped(child)


def _has_operations(function: Function, node: ast.AST, seen: set[Function]) -> bool:
    """Return `True` if a node runs operations, directly or through helpers."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Lambda() | ast.Call(func=ast.Attribute(attr="run")):
            return False  # `BranchGroup.run` accepts operations from any task.
        case ast.Call() if function.operation(node):
            return True
        case ast.Call() if (callee := function.callee(node)) is not None and callee not in seen:
            seen.add(callee)
            if any(_has_operations(callee, statement, seen) for statement in callee.tree.body):
                return True
        case _:
            pass
    return any(_has_operations(function, child, seen) for child in ast.iter_child_nodes(node))


def _is_unawaited_operation(function: Function, node: ast.expr, *, follow_names: bool = True) -> bool:
    """Return `True` if an expression is a coroutine with operations, or a list of them."""
    match node:
        case ast.Starred(value=inner) | ast.ListComp(elt=inner) | ast.GeneratorExp(elt=inner):
            return _is_unawaited_operation(function, inner, follow_names=follow_names)
        case ast.List(elts=items) | ast.Tuple(elts=items) | ast.Set(elts=items):
            return any(_is_unawaited_operation(function, item, follow_names=follow_names) for item in items)
        case ast.Name(id=name) if follow_names:
            values = assigned_values(function.tree, name)
            return bool(values) and all(_is_unawaited_operation(function, item, follow_names=False) for item in values)
        case ast.Call(func=called) if function.operation(node):
            return not ast.unparse(called).endswith("_sync")
        case ast.Call() if (callee := function.callee(node)) is not None:
            return any(_has_operations(callee, statement, {callee}) for statement in callee.tree.body)
        case _:
            return False


def _only_runs_operations(function: Function, node: ast.AST) -> bool:
    """Return `True` if nothing in a node can raise an exception, other than operations."""
    match node:
        case ast.Lambda():
            return True
        case ast.Call() if function.operation(node) or function.method(node) == "scope":
            return all(_only_runs_operations(function, argument) for argument in (*node.args, *node.keywords))
        case ast.Await(value=value):
            return isinstance(value, ast.Call) and _only_runs_operations(function, value)
        case (
            ast.Assign(targets=[ast.Name()], value=value) | ast.AnnAssign(target=ast.Name(), value=ast.expr() as value)
        ):
            return _only_runs_operations(function, value)
        case ast.withitem(context_expr=value):
            return function.method(value) == "scope" and _only_runs_operations(function, value)
        case _:
            children = ast.iter_child_nodes(node)
            return isinstance(node, _INERT) and all(_only_runs_operations(function, child) for child in children)


_INERT = (
    *(ast.Expr, ast.Return, ast.Pass, ast.Break, ast.Continue, ast.With, ast.keyword, ast.Load),
    *(ast.Name, ast.Attribute, ast.Constant, ast.JoinedStr, ast.FormattedValue, ast.Tuple, ast.List, ast.Dict),
)


def _never_matches(kind: Any) -> bool:
    """Return `True` if an operation cannot raise an exception of this class."""
    if not (isinstance(kind, type) and issubclass(kind, Exception)):
        return False
    # Evaluating, validating, or decoding the arguments and results can raise these.
    if issubclass(kind, AttributeError | InvalidOption | PayloadInvalid | ResultInvalid):
        return False
    return not any(issubclass(outcome, kind) for outcome in (StepFailed, RunFailed, RunCanceled))
