"""Tests for grouping errors by fingerprint."""

from __future__ import annotations

import pytest

from actorjobs._codec import error_group
from actorjobs._model.run import ErrorInfo

STACK = """Traceback (most recent call last):
  File "/srv/shop/mail.py", line {line}, in send
    await smtp.send(mail)
  File "/srv/.venv/lib/python3.13/site-packages/smtp/client.py", line 1, in {library}
ConnectionError
"""


def group(message: str = "no", *, line: int = 7, library: str = "send", name: str = "ConnectionError") -> str:
    return error_group("mail", ErrorInfo(name=name, message=message, stack=STACK.format(line=line, library=library)))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("after 30 s", "after 1.5 s"),
        ("ann@example.org has left", "bob.smith@example.com has left"),
        ("no column 'a' in \"b\"", "no column 'long name' in \"c\""),
        ("run 01a29f9f-9d28-7fe2-9efb-bb60655424df", "run 01a29f9f-9ce1-7557-a7e9-b25cfa5beb7a"),
        ("object at 0x7f01", "object at 0xab02"),
        ("first line\nsecond", "first line\nthird"),
    ],
)
def test_variable_parts_of_a_message_do_not_affect_the_group(first: str, second: str) -> None:
    assert group(first) == group(second)


def test_line_numbers_and_library_frames_do_not_affect_the_group() -> None:
    assert group(line=7) == group(line=8)
    assert group(library="send") == group(library="_send")


def test_different_causes_form_different_groups() -> None:
    groups = {group(), group("yes"), group(name="OSError"), group("it can't be, it isn't"), group("it can't, it isn't")}
    assert len(groups) == 5
