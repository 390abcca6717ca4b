"""The names of what is recorded of a handler: steps, sleeps, and waits for messages and for other runs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import count, dropwhile, pairwise

from actorjobs._model.run import StepRecord
from actorjobs.errors import InvalidOption

MAX_NAME_LENGTH = 100
TIMED_OUT, ABANDONED = "null", '"given up"'
"""Errors of a wait, whose time was over, and of a wait or a step that the handler has canceled."""

SLEEP, WAIT, DISPATCH = "sleep(", "wait_for(", "dispatch("
RUN_WAIT = f"{WAIT}run/"
"""No message of the application has a name like this."""


def numbered_names(name: str) -> Iterator[str]:
    """The names of the first step with this name, the second, and so on."""
    yield name
    yield from (f"{name}#{number}" for number in count(2))


def wait_key(name: str) -> str:
    """The name of the first wait for this message."""
    return f"{WAIT}{name})"


def check_step_name(name: str) -> str:
    """`name` if a step or a message can have it; `InvalidOption` otherwise."""
    if not 0 < len(name) <= MAX_NAME_LENGTH or "(" in name or "/" in name or "#" in name:
        raise InvalidOption(f"the name of a step or a message has 1 to {MAX_NAME_LENGTH} characters, and none of ( / #")
    return name


def step_error_note(key: str) -> str:
    """The note on an error that a step has raised. A step that makes its attempt fail has no other record."""
    return f"raised in step {key!r}"


def has_user_value(step: StepRecord) -> bool:
    """Whether this is the result of a step, or a message of the application."""
    return step.result is not None and DISPATCH not in step.name and not step.name.startswith(RUN_WAIT)


def run_message(run_id: str) -> str:
    """The name of the message that this run is over."""
    return f"run/{run_id}"


def awaited_run_id(key: str) -> str:
    """The run whose end this wait is for."""
    return key.removeprefix(RUN_WAIT).partition(")")[0]


def message_name(key: str) -> str:
    """The name of the message that this wait is for."""
    return key.removeprefix(WAIT).partition(")")[0]


def is_wait(key: str) -> bool:
    """Whether this is a wait for a message."""
    return key.startswith(WAIT)


def awaited_messages(steps: Iterable[StepRecord]) -> list[str]:
    """The names of the messages that a run waits for. Waits for other runs are left out."""
    return [
        message_name(one.name)
        for one in steps
        if is_wait(one.name) and not one.name.startswith(RUN_WAIT) and not one.is_finished
    ]


def caught_key(key: str) -> str:
    """The name of the record that the handler has caught the failure of the run that it waited for, and went on."""
    return key.replace(WAIT, "caught(", 1)


def shift_messages(known: Mapping[str, StepRecord], canceled: str) -> list[tuple[str, str]]:
    """The old and the new name of each message that moves to the next wait because this one was canceled, the last
    one first."""
    names = list[str]()
    for name in dropwhile(lambda name: name != canceled, numbered_names(canceled.partition("#")[0])):
        step = known.get(name, StepRecord(name=name))
        if name == canceled or step.error is None:
            names.append(name)
            if step.result is None:
                break
    return [*pairwise(names)][::-1]
