"""Writes types as source code."""

from __future__ import annotations

import re
import sys
from enum import Enum
from inspect import Parameter
from types import ModuleType, NoneType
from typing import Any

from pydantic import TypeAdapter

from actorjobs._jobs.declare.signature import is_payload
from actorjobs._jobs.payloads import ParametersPayload
from actorjobs.errors import InvalidOption
from actorjobs.integrations.celery._migration.text import quoted

ANY = "typing.Any"
HERE = "actorjobs.integrations.celery"
"""The module of what written jobs need."""

_MODULE = re.compile(r"(?<![\w.])([A-Za-z_][\w.]*)\.\w+")
_PRIVATE_MODULE = re.compile(r"(?<![\w.])actorjobs\._[a-z_]+(\.[a-z_]+)*")


class TypeWriter:
    """Writes types, and notes which modules have to be imported for them."""

    def __init__(self, *, with_hints: bool = True) -> None:
        """`with_hints` is whether parameters and results get their types."""
        self._with_hints = with_hints
        self.modules = {"typing", HERE}

    @property
    def names(self) -> dict[str, ModuleType]:
        """What importing the modules defines."""
        return {name: sys.modules[name] for name in {module.partition(".")[0] for module in self.modules}}

    def text(self, annotation: Any, default: Any = Parameter.empty) -> str | None:
        """The type of a parameter, which also allows its default. None if it has none, or one that cannot be imported
        or cannot come out of JSON."""
        if annotation is Parameter.empty or not self._with_hints:
            return None
        try:
            ParametersPayload([Parameter("value", Parameter.KEYWORD_ONLY, annotation=annotation)])
        except InvalidOption:
            return None
        if is_payload(annotation):
            text: str | None = f"{HERE}.ModelFields"
        else:
            text = self.name(annotation)
        if text is None or default is Parameter.empty or _allows(annotation, default):
            return text
        other = self.name(type(default))  # very often None: `name: str = None`
        return None if other is None else f"{text} | {other}"

    def name(self, annotation: Any) -> str | None:
        """Any type, or a class. None if its text would not give it back."""
        if annotation is NoneType or annotation is None:
            return "None"
        is_class = isinstance(annotation, type) and not hasattr(annotation, "__args__")
        text = f"{annotation.__module__}.{annotation.__qualname__}" if is_class else repr(annotation)
        text = text.removeprefix("builtins.")
        return self._checked(text, set(_MODULE.findall(text)), annotation)

    def value(self, value: Any) -> str | None:
        """A default that is no literal, such as a member of an enum or a `Decimal`. None if its text would not give it
        back."""
        kind: Any = value.__class__
        text = f"{kind.__qualname__}.{value.name}" if isinstance(value, Enum) else quoted(value)
        return self._checked(f"{kind.__module__}.{text.removeprefix(f'{kind.__module__}.')}", {kind.__module__}, value)

    def _checked(self, text: str, modules: set[str], value: Any) -> str | None:
        """The text, if it gives this value after an import of these modules."""
        # Generated code refers to this package's own types by their public names.
        text = _PRIVATE_MODULE.sub("actorjobs", text)
        modules = {_PRIVATE_MODULE.sub("actorjobs", module) for module in modules}
        known = {name.partition(".")[0]: sys.modules.get(name.partition(".")[0]) for name in modules}
        try:
            is_right = modules <= sys.modules.keys() and eval(text, known) == value
        except Exception:  # whatever a foreign `repr` looks like
            return None
        if not is_right:
            return None
        self.modules |= modules
        return text


def _allows(annotation: Any, value: Any) -> bool:
    try:
        TypeAdapter(annotation).validate_python(value)
    except Exception:  # validators are user code and may raise anything
        return False
    return True
