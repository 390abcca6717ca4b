"""The `--store` and `--env-file` options, which every command with an application has.

Both work through the environment, so that they also reach the application's own code
and the command's child processes.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from inspect import Parameter, Signature, signature
from io import StringIO
from pathlib import Path
from typing import Annotated, Any

import typer
from dotenv.main import DotEnv
from dotenv.parser import Binding, parse_stream

from actorjobs._support.decoding import read_settings_file
from actorjobs.errors import InvalidOption

_STORE_VARIABLE = "_ACTORJOBS_STORE_OPTION"
"""The value of `--store`. Unlike `ACTORJOBS_STORE_URL`, it overrides `Runtime(store=...)`."""

_StoreOption = Annotated[
    str | None, typer.Option("--store", metavar="URL", help="The database URL. Default: the configured store.")
]
_EnvFileOption = Annotated[
    Path | None, typer.Option("--env-file", metavar="PATH", help="Load unset environment variables from this file.")
]


def get_store_option() -> str | None:
    """Return the value of `--store`, which a parent process may have received."""
    return os.environ.get(_STORE_VARIABLE)


def add_store_options(app: typer.Typer) -> None:
    """Add the options to every command that has an `app_name` parameter."""
    for command in app.registered_commands:
        if command.callback is not None and "app_name" in signature(command.callback).parameters:
            command.callback = _with_options(command.callback)
    for group in app.registered_groups:
        if group.typer_instance is not None:
            add_store_options(group.typer_instance)


def _with_options(command: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(command)
    def with_options(*, store: str | None, env_file: Path | None, **kwargs: Any) -> Any:
        changes: dict[str, str | None] = {}
        if env_file is not None:
            changes |= {name: value for name, value in _read_env_file(env_file).items() if name not in os.environ}
        if store is not None:
            if not store.strip():  # An unset variable in a script must not select another store.
                raise InvalidOption("--store must not be empty.")
            changes |= {_STORE_VARIABLE: store, "ACTORJOBS_STORE_URL": store, "ACTORJOBS_STORE_URL_FILE": None}
        previous = {name: os.environ.get(name) for name in changes}
        _update_environment(changes)
        try:
            return command(**kwargs)
        finally:
            _update_environment(previous)

    options = [
        Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=annotation)
        for name, annotation in (("store", _StoreOption), ("env_file", _EnvFileOption))
    ]
    # Typer reads the options of a command from its signature.
    vars(with_options)["__signature__"] = Signature([*signature(command, eval_str=True).parameters.values(), *options])
    return with_options


def _read_env_file(path: Path) -> dict[str, str | None]:
    text = read_settings_file(path, f"--env-file {path}")
    # python-dotenv would skip a malformed line, and the command would use the default store.
    for binding in parse_stream(StringIO(text, newline=None)):
        if _is_malformed(binding):
            source = binding.original.string  # It includes the preceding blank lines.
            line = binding.original.line + source.removesuffix(source.lstrip()).count("\n")
            raise InvalidOption(f"Cannot parse --env-file {path} at line {line}. Expected NAME=value.")
    return dict(DotEnv(None, stream=StringIO(text, newline=None), override=False).dict())


def _is_malformed(binding: Binding) -> bool:
    # python-dotenv reads PowerShell's `$env:NAME` as a name.
    return binding.error or "\0" in binding.original.string or (binding.key or "").startswith("$")


def _update_environment(values: dict[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
