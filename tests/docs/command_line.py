"""Whether the command line takes what a page tells its reader to type. Nothing is performed."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import typer

from actorjobs._cli.app import app


def _parser() -> typer.main.TyperGroup:
    """The real command line, whose commands do nothing."""
    root = typer.main.get_command(app)
    todo = [root]
    while todo:
        command = todo.pop()
        command.callback = None
        for parameter in command.params:
            if parameter.is_eager or not parameter.expose_value:  # --install-completion writes into the home folder
                parameter.callback = None
        todo += getattr(command, "commands", {}).values()
    return root


PARSER = _parser()


def check_script(script: str) -> None:
    """The shell must be able to read it, and `actorjobs` all that is given to it."""
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    for line in script.replace("\\\n", " ").splitlines():
        if "actorjobs" in line:
            check_line(line)


def check_line(line: str) -> None:
    """`actorjobs` may follow other programs, such as `sudo` or `docker exec`."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    arguments: list[str] | None = None
    for word in [*lexer, ";"]:
        if arguments is None:
            arguments = [] if Path(word).name == "actorjobs" else None
        elif set(word) <= set("();<>|&"):
            if arguments and all(one.startswith("-") for one in arguments):
                arguments.append("doctor")  # these options need no command, but the parser does
            PARSER.main(arguments, prog_name="actorjobs", standalone_mode=False)
            arguments = None
        else:
            arguments.append(word)


def check_mention(code: str) -> None:
    """A command within the text may stand for several (`runs list|show`) and has placeholders or no arguments."""
    try:
        check_line(code.partition("|")[0])
    except Exception as error:  # where the classes live depends on the release of typer
        if not {"BadParameter", "NoArgsIsHelpError"} & {kind.__name__ for kind in type(error).__mro__}:
            raise
