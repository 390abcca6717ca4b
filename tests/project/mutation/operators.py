"""The mutation operators: a selection of Cosmic Ray's, and four that omit code.

Cosmic Ray replaces each arithmetic or comparison operator with every other one. Most of
those mutants only raise a `TypeError`, so one plausible replacement is kept for each.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from cosmic_ray.operators.operator import Example, Operator
from cosmic_ray.plugins import get_operator
from parso.python.tree import Keyword
from parso.tree import NodeOrLeaf

Position = tuple[int, int]
Span = tuple[Position, Position]

ARITHMETIC = ("Add_Sub", "Sub_Add", "Mul_Div", "Div_Mul", "FloorDiv_Mul", "Mod_FloorDiv", "Pow_Mul")
BITWISE = ("BitAnd_BitOr", "BitOr_BitAnd", "LShift_RShift", "RShift_LShift")
COMPARISONS = ("Lt_LtE", "LtE_Lt", "Gt_GtE", "GtE_Gt", "Eq_NotEq", "NotEq_Eq", "Is_IsNot", "IsNot_Is")
BUILT_IN = (
    *(f"ReplaceBinaryOperator_{pair}" for pair in ARITHMETIC + BITWISE),
    *(f"ReplaceComparisonOperator_{pair}" for pair in COMPARISONS),
    "ReplaceUnaryOperator_Delete_Not",
    "ReplaceUnaryOperator_Delete_USub",
    "AddNot",
    "ReplaceTrueWithFalse",
    "ReplaceFalseWithTrue",
    "ReplaceAndWithOr",
    "ReplaceOrWithAnd",
    "ReplaceBreakWithContinue",
    "ReplaceContinueWithBreak",
    "ExceptionReplacer",
    "NumberReplacer",
    "ZeroIterationForLoop",
)


class DeleteStatement(Operator):
    """Replace a call, a change of state or a jump in a function with `pass`."""

    def mutation_positions(self, node: NodeOrLeaf) -> Iterator[Span]:
        if node.type == "simple_stmt" and node.search_ancestor("funcdef") and self._has_effect(node.children[0]):
            yield node.children[0].start_pos, node.children[0].end_pos

    def mutate(self, node: NodeOrLeaf, index: int) -> NodeOrLeaf:
        node.children[0] = _replace_with_keyword(node.children[0], "pass")
        return node

    def _has_effect(self, statement: NodeOrLeaf) -> bool:
        if statement.type == "expr_stmt":
            # Without the assignment of a local variable or in a constructor, the name is usually undefined.
            target, operator = statement.children[:2]
            in_constructor = statement.search_ancestor("funcdef").name.value == "__init__"
            is_update = operator.type == "operator" and operator.value != "="
            return is_update or (target.type == "atom_expr" and not in_constructor)
        if statement.type == "keyword":
            return statement.value in ("break", "continue", "raise", "return")
        return statement.type in ("atom_expr", "del_stmt", "raise_stmt")

    @classmethod
    def examples(cls) -> list[Example]:
        return [
            Example("def f():\n    a = 1\n    wake(a)\n", "def f():\n    a = 1\n    pass\n"),
            Example("def f():\n    self.a = 1\n", "def f():\n    pass\n"),
            Example("def f():\n    a += 1\n", "def f():\n    pass\n"),
            Example("def f():\n    if a:\n        return\n", "def f():\n    if a:\n        pass\n"),
        ]


class DropCondition(Operator):
    """Remove one operand of `and` or `or`, or one argument of SQLAlchemy's `where`."""

    def mutation_positions(self, node: NodeOrLeaf) -> Iterator[Span]:
        if node.type in ("and_test", "or_test") or self._is_where_clause(node):
            for operand in node.children[::2]:
                yield operand.start_pos, operand.end_pos

    def mutate(self, node: NodeOrLeaf, index: int) -> NodeOrLeaf:
        neutral = "False" if node.type == "or_test" else "True"
        node.children[2 * index] = _replace_with_keyword(node.children[2 * index], neutral)
        return node

    def _is_where_clause(self, node: NodeOrLeaf) -> bool:
        return node.type == "arglist" and node.parent.get_previous_leaf().value == "where"

    @classmethod
    def examples(cls) -> list[Example]:
        return [
            Example("a and b", "True and b"),
            Example("a or b", "a or False", occurrence=1),
            Example("query.where(a, b)", "query.where(a, True)", occurrence=1),
        ]


class DropKeywordArgument(Operator):
    """Pass `None` instead of a variable or a computed value."""

    def mutation_positions(self, node: NodeOrLeaf) -> Iterator[Span]:
        if node.type == "argument" and node.children[1] == "=" and node.children[2].type in ("name", "atom_expr"):
            yield node.start_pos, node.end_pos

    def mutate(self, node: NodeOrLeaf, index: int) -> NodeOrLeaf:
        node.children[2] = _replace_with_keyword(node.children[2], "None")
        return node

    @classmethod
    def examples(cls) -> list[Example]:
        return [Example("send(1, retries=3, tenant=run.tenant)", "send(1, retries=3, tenant=None)")]


class DropSqlCondition(Operator):
    """Remove a condition that follows `AND` in a SQL string."""

    CONDITION = re.compile(r"\bAND (?:\([^()\n]+\)|[\w.]+ (?:[<>=!]+ [\w.:']+|IS (?:NOT )?NULL))(?=[\s\")]|$)")

    def mutation_positions(self, node: NodeOrLeaf) -> Iterator[Span]:
        if node.type in ("string", "fstring_string"):
            for match in self.CONDITION.finditer(node.value):
                line = node.line + node.value.count("\n", 0, match.start())
                yield (line, 0), (line, 0)

    def mutate(self, node: NodeOrLeaf, index: int) -> NodeOrLeaf:
        match = list(self.CONDITION.finditer(node.value))[index]
        node.value = node.value[: match.start()] + node.value[match.end() :]
        return node

    @classmethod
    def examples(cls) -> list[Example]:
        return [
            Example('"id = :id AND attempt = :attempt"', '"id = :id "'),
            Example('f"{a} AND b IS NULL AND (c OR d)"', 'f"{a} AND b IS NULL "', occurrence=1),
        ]


def _replace_with_keyword(node: NodeOrLeaf, keyword: str) -> Keyword:
    return Keyword(keyword, node.start_pos, prefix=node.get_first_leaf().prefix)


OMISSIONS = (DeleteStatement(), DropCondition(), DropKeywordArgument(), DropSqlCondition())
OPERATORS: tuple[Operator, ...] = (*(get_operator(f"core/{name}")() for name in BUILT_IN), *OMISSIONS)
