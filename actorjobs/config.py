"""Runtime settings and their sources.

Settings come from these sources, in increasing order of precedence: the defaults,
`[tool.actorjobs]` in `pyproject.toml`, `ACTORJOBS_*` environment variables, arguments
in code, and command-line options. Nothing is read at import time.
"""

from __future__ import annotations

import logging
import os
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, PrivateAttr, SecretStr, ValidationError, field_validator
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from actorjobs._model.lease import DEFAULT_LEASE, MAX_LEASE, MIN_LEASE
from actorjobs._support.decoding import read_settings_file
from actorjobs._support.project import Project, find_project, get_sqlite_path
from actorjobs._support.text import closest_match, did_you_mean
from actorjobs._support.url_source import RenewableUrl, UrlSource
from actorjobs.errors import InvalidOption

__all__ = ["Settings"]

DEFAULT_STORE = "sqlite:///actorjobs.db"
"""The default database URL, a SQLite file in the project's directory, or else in the working directory."""
DEFAULT_FILE = DEFAULT_STORE.removeprefix("sqlite:///")
EMBEDDED = "embedded"
"""The `broker_url` value that selects no external broker."""
PREFIX = "ACTORJOBS_"
FROM_FILES = ("store_url", "broker_url", "encryption_keys")
"""The settings that contain secrets.

Each can be read from the file named by `ACTORJOBS_<NAME>_FILE`. That variable takes
precedence over `ACTORJOBS_<NAME>`.
"""
_MAX_FILE_LENGTH = 8192
_MIN_SIMILARITY = 0.7
"""The `difflib` similarity at which a variable counts as a misspelled setting."""
_STORE_GUESSES = ("database_url", "db_url", "store", "store_uri")
"""Wrong names that can only stand for `store_url`."""

logger = logging.getLogger("actorjobs")


class _PyprojectSource(PydanticBaseSettingsSource):
    """The `[tool.actorjobs]` table of the project."""

    def __call__(self) -> dict[str, Any]:
        project = find_project()
        if project is None:
            return {}
        setting_names = set(self.settings_cls.model_fields)
        for name in project.table:
            if name not in setting_names:
                hint = did_you_mean(name, setting_names)
                raise InvalidOption(f"Unknown setting {name!r} in the [tool.actorjobs] table of {project.file}.{hint}")
        return project.table

    def get_field_value(self, field: Any, field_name: str) -> tuple[Any, str, bool]:
        return None, field_name, False


class Settings(BaseSettings):
    """The immutable configuration of a runtime.

    Each setting can be set in the environment as `ACTORJOBS_<NAME>`, or in the
    `[tool.actorjobs]` table of a `pyproject.toml` in the working directory or above it.
    The environment takes precedence. Durations are in seconds.

    Use `Runtime.settings` to get an instance. It also reads `store_url`, `broker_url`,
    and `encryption_keys` from the file named by `ACTORJOBS_<NAME>_FILE`, if that
    variable is set. If a URL comes from a function, the setting holds the function's
    result from when the runtime last opened.
    """

    model_config = SettingsConfigDict(
        env_prefix=PREFIX, extra="ignore", frozen=True, hide_input_in_errors=True, allow_inf_nan=False
    )

    app: str | None = None
    """The runtime that the CLI loads, as `module:attribute`."""
    store_url: str = Field(default=DEFAULT_STORE, min_length=1, repr=False)
    """The URL of the SQLite, PostgreSQL, or MySQL database that stores the runs.

    The default applies only without a broker. With RabbitMQ, a runtime raises
    `InvalidOption` when it opens unless the store is set, even if it is SQLite.
    """
    broker_url: str = Field(default=EMBEDDED, min_length=1, repr=False)
    """The RabbitMQ URL, or `embedded` to run without a broker."""
    broker_declare: bool = True
    """Whether to declare missing RabbitMQ exchanges and queues.

    Disable this if the RabbitMQ user lacks the `configure` permission.
    """
    broker_on_mismatch: Literal["use", "error"] = "use"
    """The behavior when an existing RabbitMQ queue has unexpected arguments.

    `use` logs a warning and uses the queue. `error` raises `TopologyMismatch` at
    startup.
    """
    encryption_keys: SecretStr | None = None
    """The comma-separated keys that encrypt payloads, results, and errors.

    The first key encrypts, and all keys decrypt.
    """
    namespace: str = Field(default="default", pattern=r"^[a-z0-9][a-z0-9_.-]{0,63}$")
    """The name that isolates this application from others in the same database.

    It has up to 64 lowercase letters, digits, underscores, periods, and hyphens, and
    starts with a letter or digit.
    """
    grace: float = Field(default=25.0, ge=0, le=86400)
    """The grace period for running handlers at shutdown, up to 86,400 seconds."""
    lease: float = Field(default=DEFAULT_LEASE, ge=MIN_LEASE, le=MAX_LEASE)
    """The time without a heartbeat after which a worker's runs are taken over, from 3 to 300 seconds.

    A worker that cannot renew its lease cancels its handlers after two thirds of this
    time. A short lease recovers faster from a crash, and a long one tolerates longer
    database outages.
    """
    on_lease_loss: Literal["cancel", "continue"] = "cancel"
    """The behavior of running handlers when the lease cannot be renewed.

    `continue` lets handlers finish during a database outage, but a run may then overlap
    with a new attempt on another worker. A job's own option takes precedence.
    """
    dispatch_timeout: float = Field(default=0.0, ge=0, le=3600)
    """The time for which a dispatch is retried while the database is unavailable, up to 3,600 seconds.

    Retries never create a duplicate. They do not apply to batches, with `tx=`, or
    inside Django's `atomic()`. If the database is locked or frozen, a dispatch fails
    after this time without progress, but not before 20 seconds.
    """
    count_lost_attempts: bool = True
    """Whether to delay, and eventually dead-letter, a run that keeps losing its worker.

    Disable this where machines are routinely preempted, as with spot instances.
    """
    keep_succeeded: float | None = Field(default=7 * 86400.0, ge=0)
    """The retention of succeeded runs, 7 days by default.

    Retention is measured from the time a run finishes. For each `keep_*` setting,
    `None`, `"none"`, or `"forever"` keeps runs indefinitely.
    """
    keep_dead_lettered: float | None = Field(default=30 * 86400.0, ge=0)
    """The retention of dead-lettered runs, 30 days by default."""
    keep_canceled: float | None = Field(default=7 * 86400.0, ge=0)
    """The retention of canceled runs, 7 days by default."""
    keep_expired: float | None = Field(default=7 * 86400.0, ge=0)
    """The retention of expired runs, 7 days by default."""

    _store_project: Project | None = PrivateAttr(default=None)
    """The project above the working directory, if it has determined the store."""

    @field_validator("keep_succeeded", "keep_dead_lettered", "keep_canceled", "keep_expired", mode="before")
    @classmethod
    def _parse_forever(cls, value: Any) -> Any:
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
        """Return the sources by priority: arguments, environment, `pyproject.toml`."""
        return (init_settings, env_settings, _PyprojectSource(settings_cls))


def check_store_is_intended(settings: Settings) -> None:
    """Check that the store is not one that the user has probably selected by accident.

    Raises:
        InvalidOption: The store is left at its default despite a broker or a misspelled
            variable, or using the project's store would abandon another one.
    """
    if "store_url" not in settings.model_fields_set:
        _check_default_store(settings)
    project = settings._store_project  # pyright: ignore[reportPrivateUsage]
    if project is None or not os.path.exists(DEFAULT_FILE):
        return
    path = get_sqlite_path(settings.store_url)
    if path is None or os.path.realpath(path) != os.path.realpath(DEFAULT_FILE):
        store = "the store_url of its [tool.actorjobs] table" if path is None else os.path.abspath(path)
        raise InvalidOption(
            f"Found two stores. The project at {os.path.abspath(project.file)} uses {store}, but "
            f"{os.path.abspath(DEFAULT_FILE)} exists too, and no worker would perform its runs. "
            f"Finish them with `actorjobs worker --burst --store {DEFAULT_STORE}` and delete that file, "
            "or choose a store with ACTORJOBS_STORE_URL."
        )


def _check_default_store(settings: Settings) -> None:
    for name in _STORE_GUESSES:
        if (variable := f"{PREFIX}{name.upper()}") in os.environ:
            raise InvalidOption(
                f"{variable} is not a setting, so runs would go to the default store, {DEFAULT_STORE}. "
                f"Rename it to {PREFIX}STORE_URL, or unset it."
            )
    # A worker that lacks the store URL would move published jobs into a private SQLite file.
    if settings.broker_url != EMBEDDED:
        raise InvalidOption(
            "Expected a store URL, because runs are recorded in a database even with a broker, got only a broker URL. "
            "Set ACTORJOBS_STORE_URL or Runtime(store=...) to the database that all your processes share. "
            f"Use {DEFAULT_STORE} if they run on a single machine."
        )


@lru_cache
def _warn_about_misspellings(variables: tuple[str, ...]) -> None:
    """Warn once about variables that resemble a setting.

    Other unknown variables are ignored, because platforms such as Kubernetes set some
    with the same prefix.
    """
    setting_names = {*Settings.model_fields, *(f"{name}_file" for name in FROM_FILES)}
    for variable in variables:
        name = variable.removeprefix(PREFIX).lower()
        suggestion = "store_url" if name in _STORE_GUESSES else closest_match(name, setting_names, _MIN_SIMILARITY)
        if name not in setting_names and suggestion:
            logger.warning("%s is not a setting. Did you mean %s%s?", variable, PREFIX, suggestion.upper())


def _use_store_of_project(settings: Settings) -> Settings:
    """Resolve the table's store, or the default one, against the project's directory."""
    project = find_project()
    if project is None or not project.is_above:
        return settings
    resolved = settings.model_copy(update={"store_url": project.resolve_url(settings.store_url)})
    resolved.model_fields_set.intersection_update(settings.model_fields_set)  # A default is still a default.
    resolved._store_project = project  # pyright: ignore[reportPrivateUsage]
    return resolved


def _read_secret(variable: str, path: str) -> str:
    """Read a one-line secret from the file that an environment variable points to.

    Errors omit both the path and the contents, because the variable may have been set
    to the secret itself by mistake.

    Raises:
        InvalidOption: The file is unreadable, is too long, or does not have exactly one
            line.
    """
    if not path:
        raise InvalidOption(f"Expected {variable} to be a file path, got an empty string. Set a path, or unset it.")
    text = read_settings_file(Path(path), f"the file that {variable} points to")
    if len(text) >= _MAX_FILE_LENGTH or len(text.strip().splitlines()) != 1:
        raise InvalidOption(
            f"Expected {variable} to point to a file with one line of under {_MAX_FILE_LENGTH:,} characters."
        )
    return text.strip()


@lru_cache
def _get_file_source(setting: str, variable: str, path: str) -> UrlSource:
    return UrlSource(setting.removesuffix("_url"), partial(_read_secret, variable, path), variable)


def _read_file_setting(setting: str, variable: str) -> str:
    """Read a setting from its file. A URL's file is read again for each connection."""
    path = os.environ[variable] and str(Path(os.environ[variable]).absolute())
    if not setting.endswith("_url"):
        return _read_secret(variable, path)
    source = _get_file_source(setting, variable, path)
    try:
        return source.set_loaded(_read_secret(variable, path))
    except InvalidOption:
        if source.loaded is None:
            raise
        return source.loaded  # The file is being rewritten. Only new connections need to fail.


def _locate_setting(name: str) -> str:
    """Return the variable or the key in `pyproject.toml` that a setting's value came from."""
    variable = f"{PREFIX}{name.upper()}"
    project = None if variable in map(str.upper, os.environ) else find_project()
    return variable if project is None else f"{name} in the [tool.actorjobs] table of {project.file}"


def load_settings(**overrides: Any) -> Settings:
    """Load and validate the settings from all sources.

    Logs a warning for each `ACTORJOBS_*` variable that looks like a misspelled setting.

    Args:
        **overrides: Values for `Settings` fields, which take precedence over all other
            sources. A value of `None` is ignored.

    Raises:
        InvalidOption: A value is invalid, `pyproject.toml` is malformed or has an
            unknown setting, or a secret file cannot be read.
        StoreUnavailable: The first call of the store's URL function failed.
        BrokerUnavailable: The first call of the broker's URL function failed.

    Example:
        ```python
        settings = load_settings(namespace="billing")
        print(settings.grace)
        ```
    """
    _warn_about_misspellings(tuple(sorted(name for name in os.environ if name.startswith(PREFIX))))
    values = {name: value for name, value in overrides.items() if value is not None}
    values |= {name: value.load_once() for name, value in values.items() if isinstance(value, UrlSource)}
    for setting in FROM_FILES:
        # An empty variable is an error too. Ignoring it would use the wrong store or write plaintext.
        if setting not in values and (variable := f"{PREFIX}{setting.upper()}_FILE") in os.environ:
            values[setting] = _read_file_setting(setting, variable)
    try:
        settings = Settings(**values)
    except ValidationError as error:
        first_error = error.errors(include_input=False, include_url=False)[0]
        name = str(first_error["loc"][0]) if first_error["loc"] else "settings"
        source = name if name in values else _locate_setting(name)
        raise InvalidOption(f"Invalid value for {source}: {first_error['msg']}.") from None
    if "store_url" not in values and f"{PREFIX}STORE_URL" not in map(str.upper, os.environ):
        settings = _use_store_of_project(settings)
    # Validation converts these URLs to plain strings.
    return settings.model_copy(update={name: url for name, url in values.items() if isinstance(url, RenewableUrl)})
