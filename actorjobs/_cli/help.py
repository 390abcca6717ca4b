"""Format the help of subcommands as plain text, without Typer's types and ranges."""

from __future__ import annotations

from typing import Any

import typer
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from actorjobs._support.text import one_line

MAX_NAME_WIDTH = 24
"""A longer option gets its own line, so that it does not narrow every description."""


def use_plain_help(app: typer.Typer) -> None:
    """Apply the format to all commands and groups of an application."""
    for command in app.registered_commands:
        command.cls = _Command
    for group in app.registered_groups:
        group.cls = _Group
        if group.typer_instance is not None:
            use_plain_help(group.typer_instance)


class _Command(TyperCommand):
    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        arguments = [_format_argument(parameter) for parameter in self.params if isinstance(parameter, TyperArgument)]
        return ["[OPTIONS]", *arguments]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        arguments: list[tuple[str, str]] = []
        options: list[tuple[str, str]] = []
        for parameter in self.params:
            if isinstance(parameter, TyperArgument):
                arguments.append((_format_argument(parameter), _describe(parameter)))
            elif isinstance(parameter, TyperOption) and not parameter.hidden:
                options.append((_format_option(parameter), _describe(parameter)))
        _write_section(formatter, "Arguments", arguments)
        _write_section(formatter, "Options", [*options, ("--help", "Show this message and exit.")])


class _Group(TyperGroup):
    def format_options(self, ctx: Any, formatter: Any) -> None:
        # Typer would truncate the summaries instead of wrapping them.
        rows: list[tuple[str, str]] = []
        for name, command in self.commands.items():
            summary, _, _ = (command.help or "").partition("\n\n")
            rows.append((name, one_line(summary)))
        _write_section(formatter, "Commands", rows)


def _write_section(formatter: Any, title: str, rows: list[tuple[str, str]]) -> None:
    if rows:
        with formatter.section(title):
            formatter.write_dl(rows, col_max=MAX_NAME_WIDTH)


def _format_argument(argument: TyperArgument) -> str:
    name = argument.metavar or argument.opts[0].upper()
    return name if argument.required else f"[{name}]"


def _format_option(option: TyperOption) -> str:
    """Return an option's names and placeholder, such as `--health-port PORT`."""
    names = sorted(option.opts, key=len)
    text = ", ".join([*names, *option.secondary_opts])
    if option.is_flag:
        return text
    last_word = names[-1].rpartition("-")[2]
    return f"{text} {option.metavar or last_word.upper()}"


def _describe(parameter: TyperArgument | TyperOption) -> str:
    text = parameter.help or ""
    if parameter.required:
        return f"{text} Required." if isinstance(parameter, TyperOption) else text
    if parameter.show_default and parameter.default not in (None, "") and parameter.default is not False:
        return f"{text} Default: {parameter.default}."
    return text
