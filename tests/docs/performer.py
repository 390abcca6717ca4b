"""Performs the code blocks of a page, or of all pages of a folder, in order and in the current folder:
`python -m tests.docs.performer PAGE`."""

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

from tests.docs.blocks import Block, blocks_of

COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n", re.MULTILINE)

SLOW = re.compile(r"^.* has blocked the event loop for .*\n(?:  .*\n|\n)*", re.MULTILINE)
"""What a worker logs on a machine that has too much to do."""


class Performer:
    """One page: its Python blocks share a namespace and an event loop, its commands share folder and environment."""

    def __init__(self, page: Path) -> None:
        self.page = page
        self.module = ModuleType("page")
        sys.modules["page"] = self.module
        sys.path.insert(0, "")  # files of the page can be imported from wherever `cd` has led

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
            await self._type(block)
        elif check := CHECKS.get(block.language):
            check(block.text)
        else:
            raise AssertionError(f"a block has one of these languages: python, console, {', '.join(CHECKS)}")

    async def _execute(self, block: Block) -> None:
        source = "\n" * block.lines_before + block.text  # so that tracebacks name the line of the page
        code = compile(source, self.page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        result = eval(code, vars(self.module))
        if inspect.iscoroutine(result):
            await result

    async def _import(self, file: str) -> None:
        """What a file defines is known to the blocks after it."""
        name = file.removesuffix(".py").replace("/", ".")
        sys.modules.pop(name, None)
        importlib.invalidate_caches()
        defined = vars(importlib.import_module(name))
        vars(self.module).update({name: value for name, value in defined.items() if not name.startswith("__")})

    async def _type(self, block: Block) -> None:
        """Each command is performed, and its output has to be what the page shows, if it shows any."""
        _, *parts = COMMAND.split(block.text)
        for command, expected in zip(parts[::2], parts[1::2], strict=True):
            output = SLOW.sub("", await asyncio.to_thread(perform_command, command))
            if expected.strip() and not OutputChecker().check_output(expected, output, ELLIPSIS | NORMALIZE_WHITESPACE):
                raise AssertionError(f"$ {command}\n{output}\nbut the page shows\n{expected}")


def save(block: Block) -> None:
    if block.file:
        Path(block.file).parent.mkdir(parents=True, exist_ok=True)
        Path(block.file).write_text(block.text, encoding="utf-8")


def perform_command(command: str) -> str:
    """Its output. What it exports and where it goes by `cd` holds for the rest of the page."""
    with (
        TemporaryFile("w+") as output,
        TemporaryFile("w+") as environment,
    ):  # pipes would wait for what it leaves running
        keep = f"\nstatus=$?; env -0 >&{environment.fileno()}; exit $status"
        done = subprocess.run(
            ["bash", "-c", command + keep], stdout=output, stderr=output, pass_fds=[environment.fileno()], check=False
        )
        output.seek(0)
        environment.seek(0)
        shown = output.read()
        if done.returncode:
            raise AssertionError(f"$ {command}\n{shown}\nexit status {done.returncode}")
        os.environ.update(item.split("=", 1) for item in environment.read().split("\0") if item)
    os.chdir(os.environ["PWD"])
    return shown


def check_yaml(text: str) -> None:
    """Manifests of Kubernetes must have the right fields, too."""
    for document in yaml.safe_load_all(text):
        if isinstance(document, dict) and {"apiVersion", "kind"} <= document.keys():
            import kubernetes_validate  # few pages need it, and it takes long

            kubernetes_validate.validate(document, kubernetes_validate.latest_version(), strict=True)


def check_bash(text: str) -> None:
    from tests.docs.command_line import check_script  # the same

    check_script(text)


def not_checked(text: str) -> None:
    """For what no program reads."""


CHECKS: dict[str, Callable[[str], Any]] = {
    "bash": check_bash,
    "yaml": check_yaml,
    "toml": tomllib.loads,
    "ini": lambda text: configparser.ConfigParser(interpolation=None).read_string(text),
    "json": json.loads,
    "text": not_checked,  # output, or a sketch
    "mermaid": not_checked,  # drawn by the browser: see test_site.py
}
"""Every other language."""


if __name__ == "__main__":
    given = Path(sys.argv[1])
    for page in sorted(given.glob("*.md")) if given.is_dir() else [given]:
        asyncio.run(Performer(page).perform())
