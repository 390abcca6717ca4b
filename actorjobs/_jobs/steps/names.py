"""Names for the records of steps, sleeps, dispatches, and waits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import count, dropwhile, pairwise

from actorjobs._model.run import StepRecord
from actorjobs.errors import InvalidOption

MAX_NAME_LENGTH = 100
TIMED_OUT = "null"
"""The stored error of a wait that timed out."""
ABANDONED = '"given up"'
"""The stored error of a wait or a step that the handler itself canceled."""

SLEEP = "sleep("
WAIT = "wait_for("
DISPATCH = "dispatch("
RUN_WAIT = f"{WAIT}run/"
"""The prefix of a wait for another run. Application messages cannot contain a slash."""


def numbered_names(name: str) -> Iterator[str]:
    """Yield the keys for repeated uses of a name: `name`, `name#2`, `name#3`, and so on."""
    yield name
    yield from (f"{name}#{number}" for number in count(2))


def wait_key(name: str) -> str:
    """Return the key of the first wait for a message."""
    return f"{WAIT}{name})"


def check_step_name(name: str) -> str:
    """Return a step or message name, or raise `InvalidOption` if it is invalid."""
    if not 0 < len(name) <= MAX_NAME_LENGTH or "(" in name or "/" in name or "#" in name:
        raise InvalidOption(
            f"A step or message name must have 1 to {MAX_NAME_LENGTH} characters and must not contain '(', '/', or '#'."
        )
    return name


def step_error_note(key: str) -> str:
    """Return the exception note that identifies the step that raised an error.

    A step whose error fails the attempt is not recorded, so only this note identifies
    it.
    """
    return f"raised in step {key!r}"


def has_user_value(step: StepRecord) -> bool:
    """Return `True` if the record holds a step result or an application message."""
    return step.result is not None and DISPATCH not in step.name and not step.name.startswith(RUN_WAIT)


def run_message(run_id: str) -> str:
    """Return the name of the internal message that is sent when a run finishes."""
    return f"run/{run_id}"


def awaited_run_id(key: str) -> str:
    """Return the ID of the run that a wait key refers to."""
    return key.removeprefix(RUN_WAIT).partition(")")[0]


def message_name(key: str) -> str:
    """Return the name of the message that a wait key refers to."""
    return key.removeprefix(WAIT).partition(")")[0]


def is_wait(key: str) -> bool:
    """Return `True` if the key belongs to a wait for a message."""
    return key.startswith(WAIT)


def awaited_messages(steps: Iterable[StepRecord]) -> list[str]:
    """Return the messages that a run is waiting for, excluding waits for other runs."""
    return [
        message_name(step.name)
        for step in steps
        if is_wait(step.name) and not step.name.startswith(RUN_WAIT) and not step.is_finished
    ]


def caught_key(key: str) -> str:
    """Return the key of the record that marks an awaited run's failure as caught."""
    return key.replace(WAIT, "caught(", 1)


def shift_messages(records: Mapping[str, StepRecord], canceled: str) -> list[tuple[str, str]]:
    """Return the renames that are needed after a wait is canceled.

    The canceled wait's message moves to the next wait with the same name, and each
    later message moves along by one. Each item is `(old name, new name)`, ordered from
    the last message to the first.
    """
    names: list[str] = []
    for name in dropwhile(lambda name: name != canceled, numbered_names(canceled.partition("#")[0])):
        step = records.get(name, StepRecord(name=name))
        if name == canceled or step.error is None:
            names.append(name)
            if step.result is None:
                break
    return list(pairwise(names))[::-1]
