"""Follow a handler's context into the functions that the handler calls."""

from __future__ import annotations

import ast
import inspect
from typing import NamedTuple

from actorjobs._jobs.definition import Definition, FunctionDefinition
from actorjobs._jobs.durable.analysis.source import FunctionNode, Source, bound_names, read_handler, walk_body
from actorjobs._jobs.payloads import ParametersPayload

STEPS = ("step", "compensate", "dispatch", "now")
WAITS = ("sleep", "wait_for", "wait_any")

Comprehension = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp


class Function(NamedTuple):
    """A function, and the names by which it refers to the handler's context."""

    source: Source
    tree: FunctionNode
    contexts: frozenset[str]

    def is_context(self, node: ast.AST) -> bool:
        return isinstance(node, ast.Name) and node.id in self.contexts

    def method(self, node: ast.AST) -> str | None:
        """Return the context method that a node calls, without the suffix `_sync`."""
        match node:
            case ast.Call(func=ast.Attribute(value=receiver, attr=name)):
                if self.is_context(receiver) or self.method(receiver) == "options":
                    return name.removesuffix("_sync")
            case _:
                pass
        return None

    def operation(self, node: ast.AST) -> str | None:
        """Return the method that a node calls, if the call is an operation."""
        method = self.method(node)
        if method == "dispatch" and isinstance(node, ast.Call):
            if not node.args:
                return None
            is_literal = isinstance(node.args[0], ast.JoinedStr) or self.constant_name(node)
            # A local variable may hold a job instead of a name.
            is_global_name = issubclass(type(self.source.resolve(node.args[0])), str)
            return method if is_literal or is_global_name else None
        return method if method in (*STEPS, *WAITS, "gather") else None

    def constant_name(self, call: ast.Call) -> str | None:
        """Return the first argument of a call if it is a string literal."""
        match call.args:
            case [ast.Constant(value=str(name)), *_]:
                return name
            case _:
                return None

    def callee(self, call: ast.Call) -> Function | None:
        """Return the helper that a call invokes, if the context reaches that helper."""
        source = self.source
        tree = None
        contexts: set[str] = set()
        if isinstance(call.func, ast.Name):
            bindings = [node for node in walk_body(source.tree) if call.func.id in bound_names(node)]
            if len(bindings) == 1 and isinstance(bindings[0], FunctionNode):
                tree = bindings[0]
                contexts = self.inherited_by(tree)
        if tree is None:
            passes_context = any(map(self.is_context, [*call.args, *(keyword.value for keyword in call.keywords)]))
            helper = source.find_helper(call.func) if passes_context else None
            if helper is None:
                return None
            source = helper
            tree = helper.tree
        is_bound = isinstance(call.func, ast.Attribute) and self.source.is_self(call.func.value)
        for parameter, argument in zip([*tree.args.posonlyargs, *tree.args.args][is_bound:], call.args, strict=False):
            if isinstance(argument, ast.Starred):
                break
            if self.is_context(argument):
                contexts.add(parameter.arg)
        contexts.update(keyword.arg for keyword in call.keywords if keyword.arg and self.is_context(keyword.value))
        return enter(source, tree, contexts) if contexts else None

    def inherited_by(self, nested: FunctionNode | ast.Lambda) -> set[str]:
        """Return the names of the context that a nested function does not shadow."""
        return set(self.contexts).difference(name for node in ast.walk(nested.args) for name in bound_names(node))


def enter(source: Source, tree: FunctionNode, contexts: set[str]) -> Function:
    """Describe a function, dropping the names that it reassigns or whose type it tests."""
    nested = {child for node in walk_body(tree) if isinstance(node, FunctionNode) for child in walk_body(node)}
    for node in walk_body(tree):
        match node:
            case ast.Name(id=name, ctx=ast.Store()) if node not in nested:
                contexts.discard(name)
            case ast.Call(func=ast.Name(id="isinstance" | "hasattr"), args=[ast.Name(id=name), *_]):
                contexts.discard(name)
            case _:
                pass
    return Function(source, tree, frozenset(contexts))


def enter_handler(definition: Definition) -> Function | None:
    """Describe a job's handler, or return `None` if it has no context or no source."""
    name = _context_parameter(definition)
    source = None if name is None else read_handler(definition)
    if name is None or source is None:
        return None
    return enter(source, source.tree, {name})


def _context_parameter(definition: Definition) -> str | None:
    index = 2  # perform(self, payload, ctx)
    if isinstance(definition, FunctionDefinition):
        if not definition.takes_context:
            return None
        index = 0 if definition.is_context_first or isinstance(definition.payload, ParametersPayload) else 1
    names = list(inspect.signature(definition.handler).parameters)
    return names[index] if index < len(names) else None


def assigned_values(tree: FunctionNode, name: str) -> list[ast.expr]:
    """Return the expressions that are assigned or appended to a variable."""
    values: list[ast.expr] = []
    for node in walk_body(tree):
        match node:
            case ast.Assign(value=ast.List(elts=[])) | ast.AnnAssign(value=ast.List(elts=[])):
                pass
            case (
                ast.Assign(targets=[ast.Name(id=target)], value=value)
                | ast.AnnAssign(target=ast.Name(id=target), value=ast.expr() as value)
                | ast.Call(func=ast.Attribute(value=ast.Name(id=target), attr="append"), args=[value])
            ) if target == name:
                values.append(value)
            case _:
                pass
    return values
