"""Run the code blocks of a page, or of every page in a directory, in order.

    python -m tests.project.docs.performer PAGE

The blocks run in the current working directory.
"""

from __future__ import annotations

import ast
import asyncio
import configparser
import importlib
import inspect
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable
from doctest import ELLIPSIS, NORMALIZE_WHITESPACE, OutputChecker
from pathlib import Path
from tempfile import TemporaryFile
from types import ModuleType
from typing import Any

import yaml

from tests.project.docs.blocks import Block, blocks_of

COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n", re.MULTILINE)

BLOCKED_LOOP_WARNING = re.compile(r"^.* has blocked the event loop for .*\n(?:  .*\n|\n)*", re.MULTILINE)
"""A warning that workers log on an overloaded machine."""


class Performer:
    """A runner for the blocks of one page.

    Python blocks share a namespace and an event loop. Commands share a working
    directory and an environment.
    """

    def __init__(self, page: Path) -> None:
        self.page = page
        self.module = ModuleType("page")
        sys.modules["page"] = self.module
        sys.path.insert(0, "")  # Keep the page's files importable after a `cd`.

    async def perform(self) -> None:
        for block in blocks_of(self.page.read_text(encoding="utf-8")):
            try:
                await self._perform(block)
            except BaseException as error:
                error.add_note(f"in the {block.language} block at {self.page}:{block.lines_before + 1}")
                raise

    async def _perform(self, block: Block) -> None:
        save(block)
        if block.language == "python":
            await (self._import(block.file) if block.file else self._execute(block))
        elif block.language == "console":
            await self._run_console(block)
        elif check := CHECKS.get(block.language):
            check(block.text)
        else:
            raise AssertionError(f"Expected one of python, console, {', '.join(CHECKS)}, got {block.language!r}.")

    async def _execute(self, block: Block) -> None:
        source = "\n" * block.lines_before + block.text  # Align tracebacks with the page's line numbers.
        code = compile(source, self.page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        result = eval(code, vars(self.module))
        if inspect.iscoroutine(result):
            await result

    async def _import(self, file: str) -> None:
        """Import a file and expose its names to the following blocks."""
        name = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        sys.modules.pop(name, None)
        importlib.invalidate_caches()
        defined = vars(importlib.import_module(name))
        vars(self.module).update({name: value for name, value in defined.items() if not name.startswith("__")})

    async def _run_console(self, block: Block) -> None:
        """Run each command, and compare its output if the page shows any."""
        _, *parts = COMMAND.split(block.text)
        for command, expected in zip(parts[::2], parts[1::2], strict=True):
            output = BLOCKED_LOOP_WARNING.sub("", await asyncio.to_thread(perform_command, command))
            if expected.strip() and not OutputChecker().check_output(expected, output, ELLIPSIS | NORMALIZE_WHITESPACE):
                raise AssertionError(f"$ {command}\n{output}\nbut the page shows\n{expected}")


def save(block: Block) -> None:
    if block.file:
        Path(block.file).parent.mkdir(parents=True, exist_ok=True)
        Path(block.file).write_text(block.text, encoding="utf-8")


def perform_command(command: str) -> str:
    """Run a command and return its output. `export` and `cd` persist for the page."""
    # Use files, because reading a pipe would block until background processes exit.
    with TemporaryFile("w+") as output, TemporaryFile("w+") as environment:
        save_environment = f"\nstatus=$?; env -0 >&{environment.fileno()}; exit $status"
        result = subprocess.run(
            ["bash", "-c", command + save_environment],
            stdout=output,
            stderr=output,
            pass_fds=[environment.fileno()],
            check=False,
        )
        output.seek(0)
        environment.seek(0)
        text = output.read()
        if result.returncode:
            raise AssertionError(f"$ {command}\n{text}\nexit status {result.returncode}")
        os.environ.update(item.split("=", 1) for item in environment.read().split("\0") if item)
    os.chdir(os.environ["PWD"])
    return text


def check_yaml(text: str) -> None:
    """Parse YAML, and validate any Kubernetes manifests against their schema."""
    for document in yaml.safe_load_all(text):
        if isinstance(document, dict) and {"apiVersion", "kind"} <= document.keys():
            import kubernetes_validate  # Slow to import, and few pages need it.

            kubernetes_validate.validate(document, kubernetes_validate.latest_version(), strict=True)


def check_bash(text: str) -> None:
    from tests.project.docs.command_line import check_script  # Slow to import, and few pages need it.

    check_script(text)


def skip_check(text: str) -> None:
    """Accept a block that has no machine-readable format."""


CHECKS: dict[str, Callable[[str], Any]] = {
    "bash": check_bash,
    "yaml": check_yaml,
    "toml": tomllib.loads,
    "ini": lambda text: configparser.ConfigParser(interpolation=None).read_string(text),
    "json": json.loads,
    "sql": skip_check,  # Saved as a file, and run by a `psql` command on the page.
    "powershell": skip_check,  # Runs only on Windows.
    "text": skip_check,  # Output or a diagram.
    "mermaid": skip_check,  # Rendered in a browser by test_site.py.
}
"""The checks for languages other than `python` and `console`."""


if __name__ == "__main__":
    target = Path(sys.argv[1])
    for page in sorted(target.glob("*.md")) if target.is_dir() else [target]:
        asyncio.run(Performer(page).perform())
