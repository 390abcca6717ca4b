"""Describe the commands, options, and arguments of a Typer application as text.

Value types are omitted, because versions of Typer represent them differently.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

TYPER_OPTIONS = ("install_completion", "show_completion")


def describe_command(path: str, command: Any) -> Iterator[str]:
    """Yield one line per command and parameter. Arguments keep their order, because they are positional."""
    yield f"{path}: command"
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    for position, argument in enumerate(arguments, 1):
        yield f"{path} <{argument.name}>: argument {position}, {_describe_value(argument)}"
    yield from sorted(
        f"{path} {' '.join(sorted([*option.opts, *option.secondary_opts]))}: "
        f"{'flag' if option.is_flag else 'option'}, {_describe_value(option)}"
        for option in command.params
        if option not in arguments and option.name not in TYPER_OPTIONS
    )
    for name, subcommand in sorted(getattr(command, "commands", {}).items()):
        if not subcommand.hidden:
            yield from describe_command(f"{path} {name}", subcommand)


def _describe_value(parameter: Any) -> str:
    details = ["required" if parameter.required else f"default={json.dumps(parameter.default, default=str)}"]
    if parameter.multiple or parameter.nargs == -1:
        details.append("repeatable")
    if parameter.envvar:
        details.append(f"envvar={parameter.envvar}")
    return ", ".join(details)
