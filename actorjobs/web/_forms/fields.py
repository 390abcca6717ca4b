"""Read the fields of a form, and attribute errors to them."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Self, TypeVar

from actorjobs.errors import InvalidOption, UnknownJob, UnknownQueue
from actorjobs.web._http import form_value, parse_int, parse_seconds

T = TypeVar("T")


class InvalidFields(InvalidOption):
    """Some fields of a form are invalid.

    `errors` has a message for each field's name, where an empty name stands for the whole
    form. `summary` replaces these messages if the form cannot be shown again.
    """

    def __init__(self, errors: Mapping[str, str], *, summary: str | None = None) -> None:
        super().__init__(summary or " ".join(errors.values()))
        self.errors = errors


@contextmanager
def attributed_to(name: str) -> Generator[None]:
    """Show an error about a value next to this field, instead of at the top of the form."""
    try:
        yield
    except InvalidFields:
        raise
    except (InvalidOption, UnknownJob, UnknownQueue) as error:
        raise InvalidFields({name: str(error)}) from None


class FieldReader:
    """A context manager that parses fields, and raises all of their errors at its end.

    Surrounding spaces are ignored. A blank or an invalid field reads as `None`.
    """

    def __init__(self, form: Mapping[str, Sequence[str]]) -> None:
        self._form = form
        self._errors: dict[str, str] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_details: object) -> None:
        if self._errors and error_type is None:
            raise InvalidFields(self._errors)

    def read(self, name: str, parse: Callable[[str], T]) -> T | None:
        """Read a field with a function that raises `InvalidOption` for invalid text."""
        text = form_value(self._form, name)
        try:
            with attributed_to(name):
                return None if text is None else parse(text.strip())
        except InvalidFields as error:
            self._errors |= error.errors
            return None

    def integer(self, name: str) -> int | None:
        """Read a non-negative integer."""
        return self.read(name, parse_int)

    def seconds(self, name: str) -> float | None:
        """Read a non-negative number of seconds."""
        return self.read(name, parse_seconds)
