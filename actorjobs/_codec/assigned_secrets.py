"""Find the secrets that follow their names in a text, such as a header or a command line.

Atomic groups and possessive quantifiers (`++`) keep the patterns linear in the text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from actorjobs._codec.secret_names import COUNT_NAME, CREDENTIAL_NAME, HOLDER_NAME
from actorjobs._codec.url_credentials import REDACTED

_SCHEME: Final = r"(?:bearer|basic|token)[ ]++"
_QUOTED: Final = r"""[bfru]?"[^"\n]*+"|[bfru]?'[^'\n]*+'"""
_WORD: Final = r"(?-i:[A-Z]?[a-z]++)[.,:;!?)]*+(?!\S)"
"""A pattern for a word of a sentence, which is unlikely to be a credential."""
_REDACTED_LIMIT: Final = r"(?:redacted-|\#)[0-9a-f]{16}\b"
_ASSIGNED: Final = re.compile(
    rf"""
    (?P<name> (?<!\w) (?=\w*?(?:{CREDENTIAL_NAME})) \w++ ["']?+ \s*+ (?:[=:]=?+|!=) \s*+ )
    (?!{_REDACTED_LIMIT})
    (?P<value> {_QUOTED} | {REDACTED}(?=[)\]}}]++(?![^\s,])) | [^\s&;,]++ )
    """,
    re.IGNORECASE | re.VERBOSE,
)
_LIKELY: Final = re.compile(
    rf"""
    (?!                                                                   # Invalid authorization: 403 Forbidden
        (?:authorization|credentials?|cookies?):[ ] (?!{_SCHEME} | [\w.-]++=\S | (?=[a-z]*+\d)\w{{16}} | \S{{24}})
    )
    (?P<name>
        {HOLDER_NAME} (?:
            ["']?+ \s*+ (?:[=:]=?+|!=) \s*+ (?!(?<=:[ ])(?!{_SCHEME}){_WORD})  # passphrase=, 'X-Api-Key':
          | ["'],\s*+ ["']?+ value ["']?+ [=:] \s*+ (?=b?["'])            # 'name': 'PASSWORD', 'value': 'x'
          | ["'],\s*+ (?=(?:{_QUOTED})[)\]]) (?!(?-i:.[a-z_]++["']))      # ('X-Api-Key', 'x1')
        )
      | (?<![\w-])--(?!no-)[\w-]{{0,64}}?{HOLDER_NAME} (?:
            ["'],\s*+ (?=["'][^-])                                        # '--password', 'x'
          | [ ] (?![-<\[]|{_WORD})                                        # --password x1
        )
      | \bbearer[ ] (?=[\w.~+/-]{{8}}) (?!{_WORD}|(?-i:[a-z_]++)(?!\S))
    )
    (?!{_REDACTED_LIMIT})
    (?P<value> {_QUOTED} | (?<=cookie:[ ])[^\n"']++ | (?:{_SCHEME})?[^\s&;,]++ )
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""A pattern for headers, options, and pairs. It can be wrong, so it never changes stored text."""
_ASSIGNED_HINT: Final = re.compile(CREDENTIAL_NAME)
_LIKELY_HINT: Final = re.compile(rf"""{HOLDER_NAME}(?:["']|\s*+[=:!])""")
_ASSIGNED_COUNT: Final = re.compile(
    rf"""({COUNT_NAME})["']?\s*[=:!]+\s*-?\d+(?:\.\d+)?[.:!?)\]}}>"'`]*""", re.IGNORECASE
)
"""A pattern for the assignments that are token counts."""
_LEADING_SCHEME: Final = re.compile(f"^{_SCHEME}", re.IGNORECASE)


def redact_assignments(text: str, declared: frozenset[str]) -> str:
    """Redact the values in text such as `password=...`. A token count is redacted only if it is `declared`."""
    return _redact(_ASSIGNED, text, declared) if _may_have_assignment(text) else text


def redact_likely_secrets(text: str) -> str:
    """Redact the values of secret headers, options, and pairs."""
    return _redact(_LIKELY, text, frozenset()) if _may_have_likely_secret(text) else text


def _redact(pattern: re.Pattern[str], text: str, declared: frozenset[str]) -> str:
    def redact(assignment: re.Match[str]) -> str:
        count = _ASSIGNED_COUNT.fullmatch(assignment[0])
        if count and count[1] not in declared:
            return assignment[0]
        return assignment["name"] + REDACTED

    return pattern.sub(redact, text)


def _may_have_assignment(text: str) -> bool:
    # Lowercasing is much faster, but outside ASCII, `re.IGNORECASE` matches letters that `lower` keeps.
    return not text.isascii() or _ASSIGNED_HINT.search(text.lower()) is not None


def _may_have_likely_secret(text: str) -> bool:
    text = text.lower()
    return "--" in text or "bearer " in text or _LIKELY_HINT.search(text) is not None


def find_assigned_secrets(text: str) -> Iterator[str]:
    """Yield the values that follow a secret's name, except counts and the words of a sentence."""
    if not _may_have_likely_secret(text):
        return
    for assignment in _LIKELY.finditer(text):
        if not _ASSIGNED_COUNT.fullmatch(assignment[0]):
            yield strip_scheme(assignment["value"].strip("\"'"))


def strip_scheme(credentials: str) -> str:
    """Return the token in the value of a header, such as `Bearer TOKEN`."""
    return _LEADING_SCHEME.sub("", credentials)
