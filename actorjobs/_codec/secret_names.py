"""The names that make a value secret, whether it is in a field, a header, a URL, or a command line."""

from __future__ import annotations

import re
from typing import Final

SECRET_NAME: Final = (
    r"passw|passphrase|pwd|secret|token(?!s_)|(?:api|access|client|private)[_-]?key|authorization|bearer|cookie"
    r"|credential|otp(?<![a-z0-9]otp)(?![a-z0-9])"
)
"""A pattern for the words that make a name secret."""
COUNT_NAME: Final = r"(?:\w*_)?tokens"
"""A pattern for the names under which a number is a token count, not a secret."""

_SECRET_NAME: Final = re.compile(SECRET_NAME, re.IGNORECASE)
_LOWERCASE_SECRET_NAME: Final = re.compile(SECRET_NAME)
_COUNT_NAME: Final = re.compile(COUNT_NAME, re.IGNORECASE)
_MAX_PLAIN_NAMES: Final = 4096
_MAX_PLAIN_NAME_LENGTH: Final = 64
plain_names: Final[set[str]] = set()
"""A cache of the names that are not secret."""


def is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def has_secret_name(text: str) -> bool:
    """Return `True` if a text contains a word that makes a name secret."""
    # Lowercasing is much faster, but outside ASCII, `re.IGNORECASE` matches letters that `lower` keeps.
    return bool(_LOWERCASE_SECRET_NAME.search(text.lower()) if text.isascii() else _SECRET_NAME.search(text))


def is_secret_name(name: str) -> bool:
    """Return `True` if a field's name suggests that it contains a secret."""
    if name in plain_names:
        return False
    if has_secret_name(name):
        return True
    # The keys of a dictionary can be data, so the cache needs bounds.
    if len(plain_names) >= _MAX_PLAIN_NAMES:
        plain_names.clear()
    if len(name) <= _MAX_PLAIN_NAME_LENGTH:
        plain_names.add(name)
    return False


def is_secret_field(name: str, value: object = None, declared: frozenset[str] = frozenset()) -> bool:
    """Return `True` if a field is declared as secret, or has a secret's name and is not a token count."""
    return name in declared or (is_secret_name(name) and not (is_number(value) and _COUNT_NAME.fullmatch(name)))
