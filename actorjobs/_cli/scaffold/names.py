"""Derive the job, function, and module names for a new job."""

from __future__ import annotations

import re
from dataclasses import dataclass

from actorjobs._jobs.options.spec import check_job_name
from actorjobs.errors import InvalidOption

FORMAT_HINT = "Use category:action (reports:generate) or CamelCase (SendWelcomeEmail)."

_CAMEL_CASE = re.compile(r"[A-Z][A-Za-z0-9]*")
_WORD = re.compile(r"[A-Z]+(?=[A-Z][a-z])|[A-Z]?[a-z0-9]+|[A-Z]+[0-9]*")


@dataclass(frozen=True, slots=True)
class JobNames:
    """The name of a job, and the name shared by its function and its module."""

    job: str
    function: str


def parse_names(text: str) -> JobNames:
    """Parse a name in `category:action` form, or in CamelCase with the action first.

    `reports:generate` becomes the function `generate_reports`. `SendWelcomeEmail`
    becomes the function `send_welcome_email` and the job `welcome-email:send`.

    Raises:
        InvalidOption: The name has neither form, or yields an unusable function name.
    """
    name = _camel_case_to_job_name(text) if _CAMEL_CASE.fullmatch(text) else check_job_name(text)
    category, _, action = name.rpartition(":")
    if not (_split_words(category) and _split_words(action)):
        raise InvalidOption(f"Expected a job name with a category and an action, got {text!r}. {FORMAT_HINT}")
    function = "_".join((*_split_words(action), *_split_words(category)))
    if not function.isidentifier():
        raise InvalidOption(f"{function!r} is not a valid function name. The action must start with a letter.")
    if function.startswith("test"):
        raise InvalidOption(f"pytest would collect {function!r} as a test. Choose another action.")
    return JobNames(job=check_job_name(name), function=function)


def _camel_case_to_job_name(text: str) -> str:
    action, *category = (word.lower() for word in _WORD.findall(text))
    return f"{'-'.join(category)}:{action}"


def _split_words(part: str) -> list[str]:
    return [word for word in re.split(r"[._:-]+", part) if word]
