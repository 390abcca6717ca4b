"""Find the mutants of a module."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from difflib import unified_diff
from pathlib import Path

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.operator import Operator
from parso.tree import NodeOrLeaf

from tests.project.mutation.operators import OPERATORS, Span

LOG_CALLS = ("logger.", "warnings.warn(")


@dataclass(frozen=True)
class Mutant:
    path: Path
    source: str
    operator: Operator
    occurrence: int
    line: int
    statement_lines: range | None
    """The lines that a test executes to reach the mutant, or `None` if it is evaluated on import."""

    def apply(self) -> str:
        """Return the module's mutated source."""
        source = mutate_code(self.source, self.operator, self.occurrence)
        # Cosmic Ray does not define this class, so every exception that reached the clause would become a `NameError`.
        return source.replace("CosmicRayTestingException", "FloatingPointError")

    def is_valid(self) -> bool:
        """Return whether the mutant compiles. For example, `|` in a pattern cannot become `&`."""
        try:
            compile(self.apply(), self.path, "exec")
        except SyntaxError:
            return False
        return True

    def format_diff(self) -> str:
        lines = list(unified_diff(self.source.splitlines(), self.apply().splitlines(), n=0, lineterm=""))
        return "\n".join(f"    {line[0]} {line[1:].strip()}" for line in lines[2:] if not line.startswith("@@"))


def find_mutants(root: Path, path: Path) -> Iterator[Mutant]:
    """Yield the mutants of the module at `path`, which is relative to `root`."""
    source = (root / path).read_text(encoding="utf-8")
    nodes = list(ast_nodes(get_ast(source)))
    for operator in OPERATORS:
        spans = [(node, span) for node in nodes for span in operator.mutation_positions(node)]
        for occurrence, (node, span) in enumerate(spans):
            if not _is_excluded(node):
                yield Mutant(path, source, operator, occurrence, span[0][0], _find_statement_lines(node, span))


def _is_excluded(node: NodeOrLeaf) -> bool:
    """Return whether a node is part of a log call, an error's text, an assertion, or a declaration."""
    while node.parent is not None:
        if _is_text(node) or _is_declaration(node):
            return True
        node = node.parent
    return False


def _is_text(node: NodeOrLeaf) -> bool:
    if node.type == "simple_stmt":
        return node.children[0].type == "string" or _get_code(node).startswith(LOG_CALLS)
    if node.type == "funcdef":
        return node.name.value == "__repr__"
    return node.parent.type == "raise_stmt"


def _is_declaration(node: NodeOrLeaf) -> bool:
    if node.type in ("decorator", "assert_stmt", "tfpdef"):
        return True
    if node.type == "if_stmt":
        return _get_code(node.children[1]) == "TYPE_CHECKING"
    if node.type == "argument":
        return _get_code(node) == "strict=True"  # This argument of `zip` is an assertion.
    if node.parent.type == "parameters" and node == "*":
        return True
    previous = node.get_previous_sibling()
    return previous == "->" or (previous == ":" and node.parent.type == "annassign")


def _get_code(node: NodeOrLeaf) -> str:
    return node.get_code(include_prefix=False)


def _find_statement_lines(node: NodeOrLeaf, span: Span) -> range | None:
    if not _is_in_function_body(node):
        return None
    statement = node.search_ancestor("simple_stmt")
    if statement is not None:
        return range(statement.start_pos[0], statement.children[0].end_pos[0] + 1)
    (first_line, _), (last_line, _) = span
    return range(first_line, last_line + 1)


def _is_in_function_body(node: NodeOrLeaf) -> bool:
    suite = node.search_ancestor("suite")
    return suite is not None and suite.search_ancestor("funcdef") is not None
