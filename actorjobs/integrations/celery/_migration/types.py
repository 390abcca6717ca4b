"""Render type annotations as source code."""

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
from actorjobs.integrations.celery._migration.text import quote

ANY = "typing.Any"
INTEGRATION_MODULE = "actorjobs.integrations.celery"
"""The module that generated jobs import their helpers from."""

_MODULE = re.compile(r"(?<![\w.])([A-Za-z_][\w.]*)\.\w+")
_PRIVATE_MODULE = re.compile(r"(?<![\w.])actorjobs\._[a-z_]+(\.[a-z_]+)*")


class TypeWriter:
    """A renderer for types that tracks the modules they need."""

    def __init__(self, *, with_hints: bool = True) -> None:
        """Create a renderer, which omits type hints unless `with_hints` is true."""
        self._with_hints = with_hints
        self.modules = {"typing", INTEGRATION_MODULE}

    @property
    def names(self) -> dict[str, ModuleType]:
        """The names bound by importing the tracked modules."""
        return {name: sys.modules[name] for name in {module.partition(".")[0] for module in self.modules}}

    def text(self, annotation: Any, default: Any = Parameter.empty) -> str | None:
        """Render a parameter's type, widened to allow its default.

        Return `None` if the type is missing, not importable or not decodable from JSON.
        """
        if annotation is Parameter.empty or not self._with_hints:
            return None
        try:
            ParametersPayload([Parameter("value", Parameter.KEYWORD_ONLY, annotation=annotation)])
        except InvalidOption:
            return None
        if is_payload(annotation):
            text: str | None = f"{INTEGRATION_MODULE}.ModelFields"
        else:
            text = self.name(annotation)
        if text is None or default is Parameter.empty or _allows(annotation, default):
            return text
        other = self.name(type(default))  # This is usually `None`, as in `name: str = None`.
        return None if other is None else f"{text} | {other}"

    def name(self, annotation: Any) -> str | None:
        """Render a type, or return `None` if the source would not evaluate to it."""
        if annotation is NoneType or annotation is None:
            return "None"
        is_class = isinstance(annotation, type) and not hasattr(annotation, "__args__")
        text = f"{annotation.__module__}.{annotation.__qualname__}" if is_class else repr(annotation)
        text = text.removeprefix("builtins.")
        return self._verify(text, set(_MODULE.findall(text)), annotation)

    def value(self, value: Any) -> str | None:
        """Render a non-literal default, such as an enum member, or return `None`."""
        kind: Any = value.__class__
        text = f"{kind.__qualname__}.{value.name}" if isinstance(value, Enum) else quote(value)
        return self._verify(f"{kind.__module__}.{text.removeprefix(f'{kind.__module__}.')}", {kind.__module__}, value)

    def _verify(self, text: str, modules: set[str], value: Any) -> str | None:
        """Return `text` if it evaluates to `value` once `modules` are imported."""
        # Generated code refers to this package's own types by their public names.
        text = _PRIVATE_MODULE.sub("actorjobs", text)
        modules = {_PRIVATE_MODULE.sub("actorjobs", module) for module in modules}
        namespace = {name.partition(".")[0]: sys.modules.get(name.partition(".")[0]) for name in modules}
        try:
            matches = modules <= sys.modules.keys() and eval(text, namespace) == value
        except Exception:  # A third-party `repr` can contain anything.
            return None
        if not matches:
            return None
        self.modules |= modules
        return text


def _allows(annotation: Any, value: Any) -> bool:
    try:
        TypeAdapter(annotation).validate_python(value)
    except Exception:  # Validators are user code and may raise anything.
        return False
    return True
