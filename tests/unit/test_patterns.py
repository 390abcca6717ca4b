"""Regular expressions read what users and strangers wrote, often on the event loop. So their time is linear."""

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
"""Where the time grows with the square of this, it takes hours."""
LONGEST = {"_VARIABLE": MAX_MESSAGE_LENGTH}
"""Patterns that read texts of limited length only."""
REPEATED = (" ", "\n", "0", "a", "_", "a.", '"', '\\"', '" ', "token", "token ", "a:", "://a:", "https://a,")


def patterns() -> Iterator[tuple[str, re.Pattern[str], set[str]]]:
    """All patterns of the package, each with its name or line and the methods by which it is used."""
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        for call in ast.walk(ast.parse(source)):
            module, _, method = ast.unparse(call.func).rpartition(".") if isinstance(call, ast.Call) else ("", "", "")
            if not isinstance(call, ast.Call) or module != "re" or method == "escape":
                continue
            flags = [one.attr for one in ast.walk(call) if isinstance(one, ast.Attribute) and one.attr.isupper()]
            pattern = re.compile(_text_of(call.args[0]), sum(getattr(re, flag) for flag in flags))
            if method == "compile":
                name = source.splitlines()[call.lineno - 1].split()[0].rstrip(":")
                yield name, pattern, set(re.findall(rf"\b{name}\.(\w+)\(", source)) or {"search"}
            else:
                yield f"{path.name}:{call.lineno}", pattern, {method}


def _text_of(pattern: ast.expr) -> str:
    """The pattern, with a word in the place of each variable."""
    parts = pattern.values if isinstance(pattern, ast.JoinedStr) else [pattern]
    return "".join(str(part.value) if isinstance(part, ast.Constant) else "word" for part in parts)


def read_hostile_texts() -> None:
    """Let each pattern read texts that repeat themselves and match only nearly."""
    for name, pattern, methods in patterns():
        for method, piece in itertools.product(sorted(methods), REPEATED):
            print(f"{name}.{method} reads {piece!r}", flush=True)
            hostile = (piece * CHARACTERS)[: LONGEST.get(name, CHARACTERS)] + "\x01"
            for _ in pattern.finditer(hostile) if method in ("sub", "findall", "split") else ():
                pass
            if method in ("search", "match", "fullmatch"):
                getattr(pattern, method)(hostile)


@pytest.mark.long
def test_no_pattern_takes_long_for_any_text() -> None:
    assert len(list(patterns())) > 30
    try:
        subprocess.run([sys.executable, __file__], capture_output=True, text=True, timeout=500, check=True)
    except subprocess.TimeoutExpired as slow:
        raise AssertionError(f"too slow: {(slow.stdout or b'').decode().splitlines()[-1]}") from None


if __name__ == "__main__":
    read_hostile_texts()
