"""Find the steps that receive the run's idempotency key instead of reading their own.

Outside a step, `ctx.idempotency_key` is the run's key. A taint analysis follows that
value through a handler in execution order. A value is tainted if it is computed from
the run's key, and a function is tainted if it captures a tainted variable.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from actorjobs._jobs.durable.analysis.function import Function, assigned_values
from actorjobs._jobs.durable.analysis.source import FunctionNode, bound_names

_MUTATORS = ("add", "append", "extend", "insert", "setdefault", "update")

_Tree: TypeAlias = FunctionNode | ast.Lambda
_Path: TypeAlias = tuple[str, ...]
"""The parts of a dotted name, such as `("request", "key")`."""


def find_steps_with_run_key(handler: Function) -> set[tuple[Function, ast.Call]]:
    """Return the calls of steps with a tainted argument, and the functions that make them."""
    analysis = _Analysis()
    analysis.run(_Frame(analysis, handler, is_in_step=False), handler.tree)
    return analysis.steps


@dataclass(slots=True)
class _Analysis:
    """The state that all frames of one handler share."""

    steps: set[tuple[Function, ast.Call]] = field(default_factory=set[tuple[Function, ast.Call]])
    frames: dict[object, _Frame] = field(default_factory=dict[object, "_Frame"])

    def run(self, frame: _Frame, tree: _Tree) -> _Frame:
        """Visit a function's body once for each initial state, which also ends recursion."""
        state = (tree, frame.function.contexts, frozenset(frame.tainted), frame.is_in_step)
        if state not in self.frames:
            self.frames[state] = frame
            frame.visit_all([ast.Return(tree.body)] if isinstance(tree, ast.Lambda) else tree.body)
        return self.frames[state]


class _Closure(NamedTuple):
    """A lambda or nested function, and its parameters whose defaults are tainted."""

    tree: _Tree
    tainted_defaults: frozenset[str]


@dataclass(slots=True)
class _Frame:
    """One call of a function.

    Attributes:
        is_in_step: Whether `ctx.idempotency_key` is a step's key, and thus not tainted.
        tainted: The variables and attributes that are tainted at the current node.
        closures: The lambdas and nested functions, by the name of their variable.
    """

    analysis: _Analysis
    function: Function
    is_in_step: bool
    tainted: set[_Path] = field(default_factory=set[_Path])
    closures: dict[str, _Closure] = field(default_factory=dict[str, _Closure])
    has_read_taint: bool = False
    has_returned_taint: bool = False

    def visit_all(self, nodes: Iterable[ast.AST]) -> bool:
        """Visit every node, and return `True` if any of their values is tainted."""
        results = [self._visit(node) for node in nodes]
        return any(results)

    def _visit(self, node: ast.AST) -> bool:
        if isinstance(node, ast.stmt):
            self._visit_statement(node)
            return False
        is_tainted = self._evaluate(node)
        self.has_read_taint |= is_tainted
        return is_tainted

    def _visit_statement(self, node: ast.stmt) -> None:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                self._bind((node.name,), is_tainted=False)
                self.closures[node.name] = self._define(node)
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    self._assign(target, value)
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                self._assign(target, value)
            case ast.AugAssign(target=target, value=value):
                self._store(target, is_tainted=self.visit_all([target, value]))
            case ast.Return(value=ast.expr() as value):
                self.has_returned_taint |= self._visit(value)
            case ast.If():
                self._visit(node.test)
                self._visit_alternatives(node.body, node.orelse)
            case ast.Match():
                self._visit_match(node)
            case ast.Try() | ast.TryStar():
                self._visit_alternatives(node.body, [])
                self._visit_alternatives(node.orelse, *(handler.body for handler in node.handlers))
                self.visit_all(node.finalbody)
            case ast.For() | ast.AsyncFor():
                self._store(node.target, is_tainted=self._visit(node.iter))
                self._visit_loop(node.body, node.orelse)
            case ast.While():
                self._visit_loop([node.test, *node.body], node.orelse)
            case ast.ClassDef():
                pass
            case _:
                self.visit_all(ast.iter_child_nodes(node))

    def _visit_alternatives(self, *blocks: Sequence[ast.AST]) -> None:
        """Visit blocks of which only one runs, and merge their results."""
        before = self.tainted
        after: set[_Path] = set()
        for block in blocks:
            self.tainted = set(before)
            self.visit_all(block)
            after |= self.tainted
        self.tainted = after

    def _visit_match(self, node: ast.Match) -> None:
        is_tainted = self._visit(node.subject)
        for case in node.cases:
            for name in (name for pattern in ast.walk(case.pattern) for name in bound_names(pattern)):
                self._bind((name,), is_tainted=is_tainted)
        self._visit_alternatives([], *(case.body for case in node.cases))

    def _visit_loop(self, body: Sequence[ast.AST], orelse: Sequence[ast.stmt]) -> None:
        """Repeat the body until it taints no further variable for its next iteration."""
        before = None
        while before != self.tainted:
            before = self.tainted
            self._visit_alternatives(body, [])
        self._visit_alternatives(orelse, [])

    def _evaluate(self, node: ast.AST) -> bool:
        """Return `True` if the value of an expression is tainted."""
        if (closure := self._find_closure(node)) is not None:
            self._call_closure(closure, is_in_step=self.is_in_step)  # It may be a callback that runs steps.
            return self._has_captured_taint(closure)
        match node:
            case ast.Attribute(value=owner, attr="idempotency_key") if self._is_context(owner):
                return not self.is_in_step
            case ast.Name() | ast.Attribute() if path := _to_path(node):
                # An object and its attributes taint each other, but one attribute does not taint another.
                return any(_starts_with(path, other) or _starts_with(other, path) for other in self.tainted)
            case ast.NamedExpr(target=target, value=value):
                self._assign(target, value)
                return self._visit(target)
            case ast.withitem(context_expr=value, optional_vars=ast.expr() as target):
                self._assign(target, value)
                return False
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp():
                return self._evaluate_comprehension(node.generators, [node.elt])
            case ast.DictComp():
                return self._evaluate_comprehension(node.generators, [node.key, node.value])
            case ast.Call():
                return self._evaluate_call(node)
            case _:
                return self.visit_all(ast.iter_child_nodes(node))

    def _is_context(self, node: ast.expr) -> bool:
        if isinstance(node, ast.Call):  # Compare the name, because `Source.resolve` cannot see a lazy export.
            return _to_path(node.func)[-1:] == ("current_context",)
        return self.function.is_context(node)

    def _evaluate_comprehension(self, generators: Sequence[ast.comprehension], results: Sequence[ast.expr]) -> bool:
        outer = set(self.tainted)
        for generator in generators:
            self._store(generator.target, is_tainted=self._visit(generator.iter))
            self.visit_all(generator.ifs)
        is_tainted = self.visit_all(results)
        self.tainted = outer
        return is_tainted

    def _evaluate_call(self, call: ast.Call) -> bool:
        if self._is_step(call):
            self._check_step(call)
            return False
        is_function_tainted = self._visit(call.func)
        tainted_arguments = [argument for argument in (*call.args, *call.keywords) if self._visit(argument)]
        if (frame := self._follow(call, tainted_arguments)) is not None:
            return frame.has_returned_taint
        if tainted_arguments and isinstance(call.func, ast.Attribute) and call.func.attr in _MUTATORS:
            self._taint_container(call.func.value)
        return is_function_tainted or bool(tainted_arguments)

    def _is_step(self, call: ast.Call) -> bool:
        function = self.function
        match call.func:
            case ast.Attribute(value=ast.Name(id=name), attr="step" | "step_sync" | "compensate" | "compensate_sync"):
                values = assigned_values(function.source.tree, name)
                return name in function.contexts or any(function.method(value) == "options" for value in values)
            case _:
                return function.operation(call) in ("step", "compensate", "dispatch")

    def _check_step(self, call: ast.Call) -> None:
        # The step's name never reaches its function.
        has_name = bool(call.args) and not isinstance(call.args[0], ast.Starred)
        for argument in (*call.args[has_name:], *call.keywords):
            closure = self._find_closure(argument)
            is_tainted = self._visit(argument) if closure is None else self._has_captured_taint(closure)
            if is_tainted:
                self.analysis.steps.add((self.function, call))

    def _follow(self, call: ast.Call, tainted_arguments: Sequence[ast.AST]) -> _Frame | None:
        """Visit the closure or helper that a call invokes, if its source is known."""
        closure = self._find_closure(call.func)
        callee = self.function.callee(call)
        if closure is not None:
            parameters = _find_parameters(closure.tree, call, tainted_arguments, is_bound=False)
            return self._call_closure(closure, parameters, callee, is_in_step=self.is_in_step)
        if callee is None:
            return None
        is_bound = isinstance(call.func, ast.Attribute) and self.function.source.is_self(call.func.value)
        parameters = _find_parameters(callee.tree, call, tainted_arguments, is_bound=is_bound)
        frame = _Frame(self.analysis, callee, self.is_in_step, {(name,) for name in parameters})
        return self.analysis.run(frame, callee.tree)

    def _define(self, tree: _Tree) -> _Closure:
        parameters = tree.args
        positional = [*parameters.posonlyargs, *parameters.args]
        defaults = [
            *zip(reversed(positional), reversed(parameters.defaults), strict=False),
            *zip(parameters.kwonlyargs, parameters.kw_defaults, strict=True),
        ]
        return _Closure(tree, frozenset(parameter.arg for parameter, value in defaults if value and self._visit(value)))

    def _find_closure(self, node: ast.AST) -> _Closure | None:
        if isinstance(node, ast.Lambda):
            return self._define(node)
        return self.closures.get(node.id) if isinstance(node, ast.Name) else None

    def _has_captured_taint(self, closure: _Closure) -> bool:
        return bool(closure.tainted_defaults) or self._call_closure(closure, is_in_step=True).has_read_taint

    def _call_closure(
        self,
        closure: _Closure,
        tainted_parameters: Iterable[str] = (),
        function: Function | None = None,
        *,
        is_in_step: bool,
    ) -> _Frame:
        if function is None:
            function = self.function._replace(contexts=frozenset(self.function.inherited_by(closure.tree)))
        frame = _Frame(self.analysis, function, is_in_step, set(self.tainted), dict(self.closures))
        tainted = closure.tainted_defaults.union(tainted_parameters)
        for parameter in ast.iter_child_nodes(closure.tree.args):
            if isinstance(parameter, ast.arg):
                frame._bind((parameter.arg,), is_tainted=parameter.arg in tainted)
        return self.analysis.run(frame, closure.tree)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        match target, value:
            case ast.Name(id=name), ast.Lambda() as tree:  # It reads its variables when it is called.
                closure = self._define(tree)
                self._bind((name,), is_tainted=False)
                self.closures[name] = closure
            case (
                (ast.Tuple(elts=targets) | ast.List(elts=targets)),
                (ast.Tuple(elts=values) | ast.List(elts=values)),
            ) if len(targets) == len(values):
                results = [self._visit(item) for item in values]
                for item, is_tainted in zip(targets, results, strict=True):
                    self._store(item, is_tainted=is_tainted)
            case _:
                self._store(target, is_tainted=self._visit(value))

    def _store(self, target: ast.expr, *, is_tainted: bool) -> None:
        match target:
            case ast.Tuple(elts=items) | ast.List(elts=items):
                for item in items:
                    self._store(item, is_tainted=is_tainted)
            case ast.Starred(value=item):
                self._store(item, is_tainted=is_tainted)
            case _ if path := _to_path(target):
                self._bind(path, is_tainted=is_tainted)
            case _ if is_tainted:
                self._taint_container(target)
            case _:
                pass

    def _taint_container(self, node: ast.expr) -> None:
        """Taint the variable or attribute that contains an item, such as `headers["Key"]`."""
        if path := _to_path(node):
            self.tainted.add(path)
        elif isinstance(node, ast.Subscript | ast.Attribute):
            self._taint_container(node.value)

    def _bind(self, path: _Path, *, is_tainted: bool) -> None:
        self.closures.pop(".".join(path), None)
        self.tainted = {other for other in self.tainted if not _starts_with(other, path)}
        if is_tainted:
            self.tainted.add(path)


def _find_parameters(tree: _Tree, call: ast.Call, arguments: Sequence[ast.AST], *, is_bound: bool) -> set[str]:
    """Return the parameters of a function that receive these arguments of a call."""
    parameters = tree.args
    positional = [*parameters.posonlyargs, *parameters.args][is_bound:]
    by_name = {parameter.arg: parameter for parameter in (*parameters.args, *parameters.kwonlyargs)}
    receivers: dict[ast.AST, ast.arg | None] = dict.fromkeys(call.args, parameters.vararg)
    receivers.update(zip(call.args, positional, strict=False))
    receivers.update((keyword, by_name.get(keyword.arg or "", parameters.kwarg)) for keyword in call.keywords)
    return {parameter.arg for argument in arguments if (parameter := receivers[argument]) is not None}


def _to_path(node: ast.AST) -> _Path:
    """Return the parts of a dotted name, or an empty tuple for any other expression."""
    match node:
        case ast.Name(id=name):
            return (name,)
        case ast.Attribute(value=owner, attr=name) if path := _to_path(owner):
            return (*path, name)
        case _:
            return ()


def _starts_with(path: _Path, prefix: _Path) -> bool:
    return path[: len(prefix)] == prefix
