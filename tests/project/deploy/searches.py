"""Interpolate the variables of a dashboard's Tempo queries as Grafana does."""

from __future__ import annotations

import re
from typing import Any


def build_queries(board: dict[str, Any], **selection: str | list[str]) -> dict[str, str]:
    """Return each panel's query by title. Unselected variables have their defaults."""
    variables = {variable["name"]: variable for variable in board["templating"]["list"]}

    def substitute(match: re.Match[str]) -> str:
        name, is_regex = match.groups()
        if name not in selection:
            return variables[name].get("allValue") or variables[name]["current"]["value"]
        selected = selection[name]
        values = [selected] if isinstance(selected, str) else selected
        if not is_regex:
            return "|".join(values)
        pattern = "|".join(re.sub(r"[\\^$*+?.()|[\]{}/]", r"\\\g<0>", value) for value in values)
        return pattern if len(values) == 1 else f"({pattern})"

    return {
        panel["title"]: re.sub(r"\$\{(\w+)(:regex)?\}", substitute, panel["targets"][0]["query"])
        for panel in board["panels"]
    }
