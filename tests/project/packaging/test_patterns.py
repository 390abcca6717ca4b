"""Tests that the package's regular expressions run in linear time.

They match untrusted input, often on the event loop.
"""

from __future__ import annotations

import ast
import itertools
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import actorjobs
from actorjobs._codec.fingerprint import MAX_MESSAGE_LENGTH

PACKAGE = Path(actorjobs.__file__).parent
CHARACTERS = 500_000
"""The input length. A quadratic pattern would take hours on it."""
MAX_INPUT_LENGTHS = {"_VARIABLE": MAX_MESSAGE_LENGTH}
"""Length limits for the patterns whose input is truncated first."""
REPEATED = (" ", "\n", "0", "a", "_", "a.", '"', '\\"', '" ', "token", "token ", "a:", "://a:", "https://a,")


def patterns() -> Iterator[tuple[str, re.Pattern[str], set[str]]]:
    """Yield every pattern in the package with its name or line and the methods used."""
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        for call in ast.walk(ast.parse(source)):
            module, _, method = ast.unparse(call.func).rpartition(".") if isinstance(call, ast.Call) else ("", "", "")
            if not isinstance(call, ast.Call) or module != "re" or method == "escape":
                continue
            flags = [node.attr for node in ast.walk(call) if isinstance(node, ast.Attribute) and node.attr.isupper()]
            pattern = re.compile(_pattern_text(call.args[0]), sum(getattr(re, flag) for flag in flags))
            if method == "compile":
                name = source.splitlines()[call.lineno - 1].split()[0].rstrip(":")
                yield name, pattern, set(re.findall(rf"\b{name}\.(\w+)\(", source)) or {"search"}
            else:
                yield f"{path.name}:{call.lineno}", pattern, {method}


def _pattern_text(pattern: ast.expr) -> str:
    """Return the pattern's text, with a word substituted for each interpolation."""
    parts = pattern.values if isinstance(pattern, ast.JoinedStr) else [pattern]
    return "".join(str(part.value) if isinstance(part, ast.Constant) else "word" for part in parts)


def match_hostile_inputs() -> None:
    """Run each pattern on repetitive inputs that almost match."""
    for name, pattern, methods in patterns():
        for method, piece in itertools.product(sorted(methods), REPEATED):
            print(f"{name}.{method} reads {piece!r}", flush=True)
            hostile = (piece * CHARACTERS)[: MAX_INPUT_LENGTHS.get(name, CHARACTERS)] + "\x01"
            for _ in pattern.finditer(hostile) if method in ("sub", "findall", "split") else ():
                pass
            if method in ("search", "match", "fullmatch"):
                getattr(pattern, method)(hostile)


@pytest.mark.long
def test_no_pattern_backtracks_catastrophically() -> None:
    assert len(list(patterns())) > 30
    try:
        subprocess.run([sys.executable, __file__], capture_output=True, text=True, timeout=500, check=True)
    except subprocess.TimeoutExpired as error:
        raise AssertionError(f"too slow: {(error.stdout or b'').decode().splitlines()[-1]}") from None


if __name__ == "__main__":
    match_hostile_inputs()
