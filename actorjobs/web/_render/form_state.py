"""Give each rendered form a token, and a failed form its values and errors."""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from markupsafe import Markup

ID_FIELD: Final = "_form"
TOKEN_FIELD: Final = "_submission"
_TOKEN_ATTRIBUTES: Final = re.compile(rf'name="{TOKEN_FIELD}" value="\w+"')


@dataclass(kw_only=True)
class FormState:
    """The state of one form, for the macros.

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
