"""Read a payload form as a browser would submit it."""

from __future__ import annotations

import re
from html.parser import HTMLParser


class FormReader(HTMLParser):
    """A parser of the initial values of a page's named inputs."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.inputs: dict[str, str] = {}
        self._name = ""
        self._is_in_textarea = False
        self.feed(re.sub(r"\r\n?", "\n", page))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        value = attributes.get("value") or ""
        if tag == "option":
            if self._name not in self.inputs or "selected" in attributes:
                self.inputs[self._name] = value
        elif tag in ("input", "select", "textarea"):
            self._name = attributes.get("name") or ""
            self._is_in_textarea = tag == "textarea"
            if tag != "select":
                self.inputs[self._name] = value.replace("\n", "")

    def handle_data(self, data: str) -> None:
        if self._is_in_textarea:
            self.inputs[self._name] = data.removeprefix("\n").replace("\n", "\r\n")

    def handle_endtag(self, tag: str) -> None:
        self._is_in_textarea = False
