"""Read the fields of a form, and keep their values and errors for the template."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Self, TypeVar

from markupsafe import Markup

from actorjobs.errors import InvalidOption, UnknownJob, UnknownQueue
from actorjobs.web._http import form_value, parse_int, parse_seconds

T = TypeVar("T")

ID_FIELD: Final = "_form"
TOKEN_FIELD: Final = "_submission"
_TOKEN_ATTRIBUTES: Final = re.compile(rf'name="{TOKEN_FIELD}" value="\w+"')


class InvalidFields(InvalidOption):
    """Some fields of a form are invalid. `errors` has a message for each field's name."""

    def __init__(self, errors: Mapping[str, str]) -> None:
        super().__init__(" ".join(errors.values()))
        self.errors = errors


@contextmanager
def attributed_to(name: str) -> Generator[None]:
    """Show an error about a value beside this field, instead of at the top of the form."""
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


@dataclass(kw_only=True)
class FormState:
    """What the macros need to render one form.

    Attributes:
        values: The submitted values, or `None` unless this form has failed.
        errors: The errors that have not been rendered yet, by field name. The name of an
            error that concerns the whole form is empty.
    """

    id: str
    values: Mapping[str, Sequence[str]] | None = None
    errors: dict[str, str] = field(default_factory=dict[str, str])
    is_rendered: bool = False

    def get_value(self, name: str, default: object = "") -> object:
        """Return the text that was entered in a field, or `default` if the form is new."""
        return default if self.values is None else next(iter(self.values.get(name, ())), "")

    def take_error(self, name: str) -> str | None:
        """Return a field's error, which the form then omits from its top."""
        return self.errors.pop(name, None)


class PageForms:
    """The forms of one page, of which at most one has failed."""

    def __init__(self, failed: FormState | None = None) -> None:
        self.failed = failed
        self.current = FormState(id="")
        """The form whose inputs are being rendered."""

    def has_failed(self, form_id: str) -> bool:
        """Return whether this is the form to show again."""
        return self.failed is not None and self.failed.id == form_id

    def begin(self, form_id: str) -> Markup:
        """Make a form the current one, and return the hidden inputs that identify it."""
        self.current = self.failed if self.failed and self.has_failed(form_id) else FormState(id=form_id)
        self.current.is_rendered = True
        # A live update must keep the token, or a second click could count as a new submission.
        inputs = Markup('<input type="hidden" name="{}" value="{}"><input type="hidden" {} hx-morph-skip>')
        return inputs.format(ID_FIELD, form_id, _new_token_attributes())

    def end(self) -> list[str]:
        """End the current form, and return the errors that none of its inputs has shown."""
        errors = list(self.current.errors.values())
        self.current = FormState(id="")
        return errors


def new_token() -> str:
    """Return the token of a newly rendered form."""
    return secrets.token_hex(16)


def renew_tokens(html: str) -> str:
    """Give each form of a cached page a token of its own. Escaped text cannot match."""
    return _TOKEN_ATTRIBUTES.sub(lambda _match: _new_token_attributes(), html)


def _new_token_attributes() -> Markup:
    return Markup('name="{}" value="{}"').format(TOKEN_FIELD, new_token())
