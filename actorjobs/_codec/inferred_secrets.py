"""Infer the secrets that a JSON value has besides the strings in its secret fields.

An inferred value may be an ordinary word or number, so it is redacted only for display.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, pairwise
from typing import Any, Final, cast

from actorjobs._codec.assigned_secrets import find_assigned_secrets, strip_scheme
from actorjobs._codec.secret_names import holds_secret, is_number, is_secret_field
from actorjobs._codec.url_credentials import find_url_secrets

MAX_INSPECTED_VALUES: Final = 2000
"""The number of values to inspect, outermost first, so that large payloads stay cheap to list."""
MAX_INSPECTED_LENGTH: Final = 4096
"""The maximum length of a string to inspect. A longer one is a document, not a URL or a header."""

_OPAQUE: Final = re.compile(r"(?<![a-z0-9])(?=[a-z]*+\d)[a-z0-9]{8}", re.IGNORECASE)
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_FIELD_NAME: Final = re.compile(r"[a-z_]+")


def infer_secrets(contents: Sequence[Any], *, include_opaque: bool = False) -> Iterator[str]:
    """Yield secret numbers, and the credentials in URLs, headers, command lines, and pairs.

    With `include_opaque`, also yield every string that looks like a credential.
    """
    values = [(content, False, False) for content in contents]
    for value, is_secret, is_in_list in values:  # The list grows as nested values are discovered.
        room = max(MAX_INSPECTED_VALUES - len(values), 0)
        if isinstance(value, Mapping):
            fields = cast("Mapping[str, Any]", value)
            paired = find_paired_key(fields)
            for key, item in islice(fields.items(), room):
                is_named = key == paired or (is_secret_field(key, item) and holds_secret(key))
                values.append((item, is_secret or is_named, False))
        elif isinstance(value, list):
            items = cast("Sequence[Any]", value)[:room]
            positions = find_secret_positions(items, is_in_list=is_in_list)
            values += ((item, is_secret or index in positions, True) for index, item in enumerate(items))
        elif isinstance(value, str) and len(value) <= MAX_INSPECTED_LENGTH:
            if is_secret or (include_opaque and is_opaque(value)):
                yield strip_scheme(value)
            yield from find_url_secrets(value)
            yield from find_assigned_secrets(value)
        elif is_secret and is_number(value):
            yield str(value)


def find_paired_key(fields: Mapping[str, Any]) -> str | None:
    """Return the key of the secret in an object such as `{"name": "DB_PASSWORD", "value": ...}`."""
    for key, name_keys in (("value", ("name", "key")), ("Value", ("Name", "Key"))):
        if key in fields and any(_names_secret(fields.get(name_key), fields[key]) for name_key in name_keys):
            return key
    return None


def find_secret_positions(items: Sequence[Any], *, is_in_list: bool) -> set[int]:
    """Return the indexes of the secrets in a command line, or in a pair such as `["X-Api-Key", ...]`."""
    if len(items) == 2 and _names_secret(*items) and not items[0].startswith("-"):
        # By itself, `["password", "email"]` is more likely a list of fields.
        return {1} if is_in_list or not _FIELD_NAME.fullmatch(str(items[1])) else set()
    return {index for index, pair in enumerate(pairwise(items), 1) if _is_secret_option(*pair)}


def _names_secret(name: Any, value: object) -> bool:
    return holds_secret(name) and is_secret_field(name, value)


def _is_secret_option(option: object, argument: object) -> bool:
    if not isinstance(option, str) or not option.startswith("--") or option.startswith("--no-"):
        return False
    return isinstance(argument, str) and not argument.startswith("-") and holds_secret(option)


def is_opaque(text: str) -> bool:
    """Return `True` if a text looks like a generated credential rather than a name or a UUID."""
    return _OPAQUE.search(_UUID.sub("", text)) is not None
