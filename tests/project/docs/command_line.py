"""Check that the CLI accepts the commands in the docs, without running them."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import typer

from actorjobs._cli.app import app


def _parser() -> typer.main.TyperGroup:
    """Return the real CLI parser with its command callbacks removed."""
    root = typer.main.get_command(app)
    todo = [root]
    while todo:
        command = todo.pop()
        command.callback = None
        for parameter in command.params:
            if parameter.is_eager or not parameter.expose_value:  # --install-completion writes to $HOME.
                parameter.callback = None
        todo += getattr(command, "commands", {}).values()
    return root


PARSER = _parser()


def check_script(script: str) -> None:
    """Check the script's shell syntax and the arguments of its `actorjobs` commands."""
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    for line in script.replace("\\\n", " ").splitlines():
        if "actorjobs" in line:
            check_line(line)


def check_line(line: str) -> None:
    """Parse each `actorjobs` command in a line, even after `sudo` or `docker exec`."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    arguments: list[str] | None = None
    for token in [*lexer, ";"]:
        if arguments is None:
            arguments = [] if Path(token).name == "actorjobs" else None
        elif set(token) <= set("();<>|&"):
            if arguments and all(argument.startswith("-") for argument in arguments):
                arguments.append("doctor")  # The parser requires a command even for these options.
            PARSER.main(arguments, prog_name="actorjobs", standalone_mode=False)
            arguments = None
        else:
            arguments.append(token)


def check_mention(code: str) -> None:
    """Check an inline command, allowing placeholders, missing arguments and `a|b`."""
    try:
        check_line(code.partition("|")[0])
    except Exception as error:  # The classes' module depends on the Typer version.
        if not {"BadParameter", "NoArgsIsHelpError"} & {kind.__name__ for kind in type(error).__mro__}:
            raise
