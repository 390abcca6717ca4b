"""Redact the limit keys whose values may be secret.

A stored key never changes for this purpose, because workers of different versions must
agree on it. The key is shown as `name=redacted-DIGEST`, which tells values apart, and
which an operator can pass back.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from actorjobs._codec.secret_fields import walk_types
from actorjobs._codec.secret_names import is_secret_field
from actorjobs._codec.url_credentials import redact_urls
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.limits.partition_key import UNKNOWN, digest_value, limit_name, limit_tenant, limit_value
from actorjobs._jobs.options.limits import CAP_NAMES, By, field_names

_PREFIX: Final = "redacted-"
_REDACTED_VALUE: Final = re.compile(f"{_PREFIX}[0-9a-f]{{16}}")
_DIGEST: Final = re.compile("#[0-9a-f]{16}")


class LimitKeyRedactor:
    """The limits whose values are secret, according to local declarations and to workers.

    A value is shown only if some source knows its limit, and no source calls it secret.
    """

    def __init__(self, sources: Iterable[Mapping[str, bool]] = ()) -> None:
        self._is_secret: dict[str, bool] = {}
        for source in sources:
            self.update(source)

    def update(self, source: Mapping[str, bool]) -> None:
        """Add a process's `Partitions.secret_limits`."""
        for name, is_secret in source.items():
            self._is_secret[name] = is_secret or self._is_secret.get(name, False)

    def redact(self, key: str) -> str:
        """Return the form of a limit key that may be shown."""
        name = limit_name(key)
        value = limit_value(key)
        if not value or value == UNKNOWN or _DIGEST.fullmatch(value) or is_redacted_key(key):
            return key
        if name in CAP_NAMES or limit_tenant(key) is not None:
            return key
        may_embed_secret = "{" in value or redact_urls(value) != value  # An object can have secret fields.
        return redact_key(key) if may_embed_secret or self._is_secret.get(name, True) else key


def redact_key(key: str) -> str:
    """Replace the value of a limit key with its redacted form."""
    return f"{limit_name(key)}={_PREFIX}{digest_value(limit_value(key) or '').removeprefix('#')}"


def is_redacted_key(key: str) -> bool:
    return _REDACTED_VALUE.fullmatch(limit_value(key) or "") is not None


def may_select_secret(by: By | None, job: Definition) -> bool:
    """Return `True` if a `by=` names a secret field, or is a function that could return one."""
    if not callable(by):
        return any(is_secret_field(name, declared=job.hidden_fields) for name in field_names(by))
    codec = job.payload.codec
    names = (name for _, fields, hints in walk_types(codec.annotation) for name in (*fields, *hints))
    # Without a payload, a name such as `max_tokens` is taken to be a count.
    return bool(codec.hidden_fields) or any(is_secret_field(name, 0) for name in names)
