"""The names of a new job, its function and its module."""

from __future__ import annotations

import re
from dataclasses import dataclass

from actorjobs._jobs.options.spec import check_job_name
from actorjobs.errors import InvalidOption

HOW = "write it as category:action, like reports:generate, or as words, like SendWelcomeEmail"

_CAMEL_CASE = re.compile(r"[A-Z][A-Za-z0-9]*")
_WORD = re.compile(r"[A-Z]+(?=[A-Z][a-z])|[A-Z]?[a-z0-9]+|[A-Z]+[0-9]*")


@dataclass(frozen=True, slots=True)
class JobNames:
    """The name of the job, and the name of both its function and its module."""

    job: str
    function: str


def read_names(given: str) -> JobNames:
    """The names for `category:action` or for words in CamelCase, action first; `InvalidOption` for anything else.

    `reports:generate` has the function `generate_reports`. `SendWelcomeEmail` has the function `send_welcome_email` and
    the name `welcome-email:send`.
    """
    name = _name_of_words(given) if _CAMEL_CASE.fullmatch(given) else check_job_name(given)
    category, _, action = name.rpartition(":")
    if not (_words(category) and _words(action)):
        raise InvalidOption(f"{given!r} has no category or no action: {HOW}")
    function = "_".join((*_words(action), *_words(category)))
    if not function.isidentifier():
        raise InvalidOption(f"{function!r} cannot be the name of a function: the action must begin with a letter")
    if function.startswith("test"):
        raise InvalidOption(f"pytest would take {function!r} for a test: choose another action")
    return JobNames(job=check_job_name(name), function=function)


def _name_of_words(given: str) -> str:
    action, *category = (word.lower() for word in _WORD.findall(given))
    return f"{'-'.join(category)}:{action}"


def _words(part: str) -> list[str]:
    return [word for word in re.split(r"[._:-]+", part) if word]
