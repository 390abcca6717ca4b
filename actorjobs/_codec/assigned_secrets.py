"""Find the secrets that follow their names in a text, such as a header or a command line.

Atomic groups and possessive quantifiers (`++`) keep the patterns linear in the text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from actorjobs._codec.secret_names import COUNT_NAME, SECRET_NAME, has_secret_name, is_secret_name
from actorjobs._codec.url_credentials import REDACTED

_SCHEME: Final = r"(?:bearer|basic|token)[ ]++"
_QUOTED: Final = r"""[bfru]?"[^"\n]*+"|[bfru]?'[^'\n]*+'"""
_WORD: Final = r"(?-i:[A-Z]?[a-z]++)[.,:;!?)]*+(?!\S)"
"""A pattern for a word of a sentence, which is unlikely to be a credential."""
_ASSIGNED: Final = re.compile(
    rf"""
    (?<!\w)
    (?!(?:authorization|credentials?|cookies?):[ ](?!{_SCHEME}){_WORD})  # Invalid credentials: try again
    (?P<name>
        (?>\w*(?:{SECRET_NAME}))\w*+ ["']?+ \s*+ (?:[=:]=?+|!=) \s*+     # password=, 'X-Api-Key':
      | (?<!-)--(?>[\w-]*(?:{SECRET_NAME}))\w*+ (?:
            ["'],\s*+ (?=["'][^-])                                       # '--password', 'x'
          | [ ] (?![-<\[]|{_WORD})                                       # --password x1
        )
      | bearer[ ] (?=[\w.~+/-]{{8}}) (?!{_WORD})
    )
    (?!(?:redacted-|\#)[0-9a-f]{{16}}\b)                                 # a limit key that is already redacted
    (?P<value> {_QUOTED} | (?<=cookie:[ ])[^\n"']++ | (?:{_SCHEME})?[^\s&;,]++ )
    """,
    re.IGNORECASE | re.VERBOSE,
)
_ASSIGNED_COUNT: Final = re.compile(
    rf"""({COUNT_NAME})["']?\s*[=:!]+\s*-?\d+(?:\.\d+)?[.:!?)\]}}>"'`]*""", re.IGNORECASE
)
"""A pattern for the matches of `_ASSIGNED` that are token counts."""
_LEADING_SCHEME: Final = re.compile(f"^{_SCHEME}", re.IGNORECASE)
_OPTION: Final = re.compile(r"--(?!no-)[\w-]++")


def redact_assignments(text: str, declared: frozenset[str]) -> str:
    """Redact each value that follows a secret's name. A token count is redacted only if it is `declared`."""

    def redact(assignment: re.Match[str]) -> str:
        count = _ASSIGNED_COUNT.fullmatch(assignment[0])
        if count and count[1] not in declared:
            return assignment[0]
        return assignment["name"] + REDACTED

    return _ASSIGNED.sub(redact, text) if has_secret_name(text) else text


def find_assigned_secrets(text: str) -> Iterator[str]:
    """Yield the values that follow a secret's name, except counts and the words of a sentence."""
    if not has_secret_name(text):
        return
    for assignment in _ASSIGNED.finditer(text):
        is_prose = "=" not in assignment["name"] and re.fullmatch(_WORD, assignment["value"])
        if not is_prose and not _ASSIGNED_COUNT.fullmatch(assignment[0]):
            yield strip_scheme(assignment["value"].strip("\"'"))


def strip_scheme(credentials: str) -> str:
    """Return the token in the value of a header, such as `Bearer TOKEN`."""
    return _LEADING_SCHEME.sub("", credentials)


def is_secret_argument(previous: object, argument: object) -> bool:
    """Return `True` if an item of a list is the value of an option such as `--password`."""
    if not isinstance(previous, str) or not _OPTION.fullmatch(previous):
        return False
    return isinstance(argument, str) and not argument.startswith("-") and is_secret_name(previous)
