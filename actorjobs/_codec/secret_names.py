"""The names that make a value secret, whether it is in a field, a header, a URL, or a command line."""

from __future__ import annotations

import re
from typing import Final

SECRET_NAME: Final = (
    r"passw|passphrase|pwd|secret|token(?!s_)|(?:api|access|client|private)[_-]?key|authorization|bearer|cookie"
    r"|credential|otp(?<![a-z0-9]otp)(?![a-z0-9])"
)
"""A pattern for the words that make a name secret."""
CREDENTIAL_NAME: Final = r"passw|pwd|secret|token|api_?key"
"""A pattern for the words that make the value in `name=value` secret, wherever they are in the name."""
HOLDER_NAME: Final = (
    rf"(?:{SECRET_NAME})(?:ord|d)?s?\d*+"
    r"(?:[_-]?(?:key|value|code|number|pin|pem|hash|header|string|data|json|old|new|confirmation))?(?![\w-])"
)
"""A pattern for the end of a name that holds a secret. A name such as `token_id` only describes one."""
COUNT_NAME: Final = r"(?:\w*_)?tokens"
"""A pattern for the names under which a number is a token count, not a secret."""

_SECRET_NAME: Final = re.compile(SECRET_NAME, re.IGNORECASE)
_HOLDER_NAME: Final = re.compile(rf"[\w.-]{{0,64}}?{HOLDER_NAME}", re.IGNORECASE)
_COUNT_NAME: Final = re.compile(COUNT_NAME, re.IGNORECASE)
_MAX_PLAIN_NAMES: Final = 4096
_MAX_PLAIN_NAME_LENGTH: Final = 64
plain_names: Final[set[str]] = set()
"""A cache of the names that are not secret."""


def is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def holds_secret(name: object) -> bool:
    """Return `True` for a name such as `X-Api-Key`, but not for one such as `password_file`."""
    return isinstance(name, str) and _HOLDER_NAME.fullmatch(name) is not None


def is_secret_name(name: str) -> bool:
    """Return `True` if a field's name suggests that it contains a secret."""
    if name in plain_names:
        return False
    if _SECRET_NAME.search(name):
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
