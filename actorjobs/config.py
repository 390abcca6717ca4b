"""The settings, from defaults, pyproject.toml, environment variables, code and command line. Later ones win. Nothing is
read at import."""

from __future__ import annotations

import logging
import os
import tomllib
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, SecretStr, ValidationError, field_validator
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from actorjobs._support.text import closest_match, did_you_mean
from actorjobs.errors import InvalidOption

__all__ = ["DEFAULT_STORE", "EMBEDDED", "Settings", "load_settings"]

DEFAULT_STORE = "sqlite:///actorjobs.db"
EMBEDDED = "embedded"
PREFIX = "ACTORJOBS_"
FROM_FILES = ("store_url", "broker_url", "encryption_keys")
"""They hold secrets. `ACTORJOBS_<NAME>_FILE` names a file with the value, and wins over `ACTORJOBS_<NAME>`."""
_LONGEST_FILE = 8192
_ALIKE = 0.7
"""Above this ratio of difflib, a variable is taken for a misspelled setting."""

logger = logging.getLogger("actorjobs")


_parsed = lru_cache(maxsize=1)(tomllib.loads)
"""Each runtime loads the settings, and most of that time went into parsing the same text."""


class _PyprojectSource(PydanticBaseSettingsSource):
    """Reads `[tool.actorjobs]` from pyproject.toml in the current directory."""

    def __call__(self) -> dict[str, Any]:
        path = Path("pyproject.toml")
        if not path.is_file():
            return {}
        try:
            document = _parsed(path.read_text(encoding="utf-8"))
        except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
            raise InvalidOption(f"pyproject.toml cannot be read: {error}") from None
        try:
            table: dict[str, Any] = {**document.get("tool", {}).get("actorjobs", {})}
        except (AttributeError, TypeError):
            raise InvalidOption("[tool.actorjobs] in pyproject.toml is not a table") from None
        known = set(self.settings_cls.model_fields)
        for name in table:
            if name not in known:
                hint = did_you_mean(name, known)
                raise InvalidOption(f"[tool.actorjobs] in pyproject.toml has an unknown setting {name!r}{hint}")
        return table

    def get_field_value(self, field: Any, field_name: str) -> tuple[Any, str, bool]:
        return None, field_name, False


class Settings(BaseSettings):
    """All settings. Each has a variable `ACTORJOBS_<NAME>`. Durations are seconds."""

    model_config = SettingsConfigDict(
        env_prefix=PREFIX, extra="ignore", frozen=True, hide_input_in_errors=True, allow_inf_nan=False
    )

    app: str | None = None
    """The runtime that the command line uses, as `module:attribute`."""
    store_url: str = Field(default=DEFAULT_STORE, min_length=1)
    """The address of the database that keeps the runs."""
    broker_url: str = Field(default=EMBEDDED, min_length=1)
    """The address of RabbitMQ, or `embedded` for none."""
    broker_declare: bool = True
    """Whether missing exchanges and queues are declared in RabbitMQ. Turn it off for a user without the right to
    configure."""
    broker_on_mismatch: Literal["use", "error"] = "use"
    """What to do with a RabbitMQ queue that has other arguments: use it and warn, or refuse to start."""
    encryption_keys: SecretStr | None = None
    """The keys that encrypt payloads, results and errors, with commas between them. The first one encrypts."""
    namespace: str = Field(default="default", pattern=r"^[a-z0-9][a-z0-9_.-]{0,63}$")
    """Separates applications that share a store."""
    grace: float = Field(default=25.0, ge=0, le=86400)
    """How long running handlers may go on after the runtime was told to stop."""
    count_lost_attempts: bool = True
    """Whether a run that loses its worker again and again is held back, and dead-lettered in the end. Turn it off where
    machines are taken away all the time."""
    keep_succeeded: float | None = Field(default=7 * 86400.0, ge=0)
    """How long runs are kept after they ended, by state. None or "none" keeps them for ever."""
    keep_dead_lettered: float | None = Field(default=30 * 86400.0, ge=0)
    keep_canceled: float | None = Field(default=7 * 86400.0, ge=0)
    keep_expired: float | None = Field(default=7 * 86400.0, ge=0)

    @field_validator("keep_succeeded", "keep_dead_lettered", "keep_canceled", "keep_expired", mode="before")
    @classmethod
    def _for_ever(cls, value: Any) -> Any:
        return None if isinstance(value, str) and value.strip().lower() in ("none", "forever") else value

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        return (init_settings, env_settings, _PyprojectSource(settings_cls))


@lru_cache
def _tell_of_misspelled(variables: tuple[str, ...]) -> None:
    """Warn once of variables that look like a setting. Others may be there for good reasons: Kubernetes sets some."""
    known = {*Settings.model_fields, *(f"{name}_file" for name in FROM_FILES)}
    for variable in variables:
        name = variable.removeprefix(PREFIX).lower()
        close = closest_match(name, known, _ALIKE)
        if name not in known and close:
            logger.warning("%s is not a setting: did you mean %s%s?", variable, PREFIX, close.upper())


def _read_secret(variable: str) -> str:
    """The line in the file that this variable names. Errors show neither: the variable may hold the secret by
    mistake."""
    try:
        with Path(os.environ[variable]).open(encoding="utf-8-sig") as file:
            text = file.read(_LONGEST_FILE)
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "it is no UTF-8 text"
        raise InvalidOption(f"{variable} must name a file that this user can read: {why}") from None
    if len(text) == _LONGEST_FILE or len(text.strip().splitlines()) != 1:
        raise InvalidOption(f"{variable} must name a file with one line")
    return text.strip()


def load_settings(**given: Any) -> Settings:
    """The settings in force. `given` wins over everything else; None leaves a setting out. `InvalidOption` for a wrong
    value."""
    _tell_of_misspelled(tuple(sorted(name for name in os.environ if name.startswith(PREFIX))))
    code = {name: value for name, value in given.items() if value is not None}
    for setting in FROM_FILES:
        # An empty one is a mistake, too: to go on would use another store, or write plain text.
        if setting not in code and (variable := f"{PREFIX}{setting.upper()}_FILE") in os.environ:
            code[setting] = _read_secret(variable)
    try:
        return Settings(**code)
    except ValidationError as error:
        first = error.errors(include_input=False, include_url=False)[0]
        name = str(first["loc"][0]) if first["loc"] else "settings"
        source = name if name in code else f"ACTORJOBS_{name.upper()}"
        raise InvalidOption(f"{source}: {first['msg']}") from None
