"""Read the POST forms of a page, and submit them as a browser without JavaScript does."""

from __future__ import annotations

from dataclasses import dataclass, field
from html.parser import HTMLParser

import httpx


@dataclass
class Form:
    url: httpx.URL
    inputs: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """The attributes of each input, by name."""

    @property
    def values(self) -> dict[str, str]:
        return {
            name: attributes.get("value", "")
            for name, attributes in self.inputs.items()
            if attributes.get("type") != "checkbox" or "checked" in attributes
        }

    async def submit(self, browser: httpx.AsyncClient, **typed: str) -> httpx.Response:
        return await browser.post(self.url, data=self.values | typed)


class _Parser(HTMLParser):
    def __init__(self, page: httpx.Response) -> None:
        super().__init__()
        self.forms: list[Form] = []
        self._url = page.url
        self.feed(page.text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        if tag == "form":
            self.forms.append(Form(self._url.join(attributes.get("action", ""))))
        elif tag == "input" and "name" in attributes:
            self.forms[-1].inputs[attributes["name"]] = attributes


def find_form(page: httpx.Response, form_id: str) -> Form:
    """Return the form that a template has written with this ID."""
    [form] = [form for form in _Parser(page).forms if form.values.get("_form") == form_id]
    return form
