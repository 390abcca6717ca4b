"""The results of `doctor`'s checks, and the merging of those that have one cause."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, TypeAlias

from actorjobs._store.dependencies.blockages import Blockage

Level: TypeAlias = Literal["ok", "warning", "error"]
"""The severity of a `Finding`."""

MISSING_WORKER: Final = "missing worker"
BROKER: Final = "broker"
MAX_NAMED_SYMPTOMS: Final = 6


@dataclass(frozen=True, slots=True)
class Finding:
    """One result of `Runtime.diagnose`.

    Attributes:
        check: The name of the check, such as `"workers"` or `"queue default"`.
        level: The severity: `"ok"`, `"warning"`, or `"error"`.
        message: A human-readable description of the result. Further lines describe other
            effects of the same cause.
        advice: The suggested fix, or an empty string if there is none.
    """

    check: str
    level: Level
    message: str
    advice: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Symptom(Finding):
    """A finding that is merged with all others of its cause, if it has one."""

    cause: str = ""
    parts: Sequence[Symptom] = ()
    """The symptoms that have been merged into this one, starting with its original form."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AlertFinding(Symptom):
    """A finding that the dashboard's overview words by itself, with buttons and live counts."""

    run_id: str | None = None
    """The run that the advice names as stuck."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockingErrorGroup(AlertFinding):
    """A finding about an error group whose dead letters block other runs."""

    blockage: Blockage


@dataclass(frozen=True, slots=True, kw_only=True)
class UnavailableQueue(Symptom):
    """A symptom whose message can quote an error of the application."""

    summary: str
    """The message without the error, for users who may not read error messages."""


def merge_by_cause(findings: Sequence[Finding]) -> list[Finding]:
    """Merge the problems of each cause into the first, which gets their highest level."""
    by_cause = defaultdict[str, list[Symptom]](list)
    ordered: list[Finding | list[Symptom]] = []
    for finding in findings:
        if isinstance(finding, Symptom) and finding.cause and finding.level != "ok":
            if finding.cause not in by_cause:
                ordered.append(by_cause[finding.cause])
            by_cause[finding.cause].append(finding)
        else:
            ordered.append(finding)
    return [_merge(item) if isinstance(item, list) else item for item in ordered]


def _merge(symptoms: Sequence[Symptom]) -> Symptom:
    """Quote one symptom of each kind, and count the rest."""
    first = symptoms[0]
    by_kind: dict[tuple[str, str], Symptom] = {}
    for symptom in symptoms:
        by_kind.setdefault((symptom.check, symptom.advice), symptom)
    named = list(by_kind.values())[:MAX_NAMED_SYMPTOMS]
    lines = [first.message, *(f"{symptom.check}: {symptom.message}" for symptom in named[1:])]
    if len(symptoms) > len(named):
        lines.append(f"and {len(symptoms) - len(named)} more with the same cause")
    return replace(
        first,
        level="error" if any(symptom.level == "error" for symptom in symptoms) else "warning",
        message="\n".join(lines),
        advice=" ".join(dict.fromkeys(symptom.advice for symptom in named if symptom.advice)),
        parts=symptoms,
    )
