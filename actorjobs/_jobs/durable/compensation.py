"""Decide the roles of journal entries, from the errors that the handler handles and raises.

A step that starts while an error is being handled is recorded as compensating. It is a
compensation if the error ends the handler. If the handler continues, the step may be a
fallback or a compensation, and keeps the role `HANDLED`.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import cast

from actorjobs._jobs.durable.branches import Branch
from actorjobs._jobs.durable.position import UnreachedEntries
from actorjobs._model.journal import (
    COMPENSATION_ROLES,
    FORCE_ADVICE,
    STEP_KINDS,
    Entry,
    Role,
    StepKind,
    StepState,
    is_followed,
)
from actorjobs.errors import NotDurable

_BUGS = (AttributeError, IndexError, KeyError, NameError, TypeError, UnboundLocalError)
"""The exact types of the errors that interrupt an `except` block, as opposed to concluding it."""


class Compensation:
    """The errors of one call of the handler, and the steps that responded to them."""

    def __init__(self, entries: Collection[Entry] = ()) -> None:
        self.unreached = UnreachedEntries(entry for entry in entries if entry.role in COMPENSATION_ROLES)
        """The recorded compensating steps that the handler has yet to reach."""
        self.handled = UnreachedEntries(entry for entry in entries if entry.role == Role.HANDLED)
        """The steps with that role that the handler has yet to pass through again."""
        self.fallbacks: list[str] = []
        """The steps after which the handler has continued, until their roles are updated."""
        self.refusal: NotDurable | None = None
        """The error for a handler that has tried to continue past its compensation."""
        self._recorded = set(self.unreached.entries)
        self._causes: dict[str, BaseException] = {}
        """The error that each step responded to."""
        self._responses: set[str] = set()
        """The names of all operations that responded to an error, including waits."""
        self._failures: dict[str, BaseException] = {}
        """The error that each failed or canceled entry raised."""
        self._siblings: dict[int, list[BaseException]] = {}

    @property
    def is_resumed(self) -> bool:
        """Whether the handler has reached any of its recorded compensating steps."""
        return len(self.unreached.entries) < len(self._recorded)

    def carry_on(self, branch: Branch) -> None:
        """Handle an operation outside any `except` block."""
        self.fallbacks += branch.responses
        branch.responses.clear()

    def reach(self, name: str, kind: str, branch: Branch) -> None:
        """Handle the handler's arrival at an operation, whether or not it is recorded."""
        self.handled.discard(name)
        was_compensating = self.unreached.discard(name)
        if branch.handled_error is not None:
            self._responses.add(name)
            if kind in STEP_KINDS:
                self._causes[name] = branch.handled_error
                branch.responses.add(name)
                branch.setbacks.clear()
            return
        if kind != StepKind.SLEEP:  # A pause before raising an error does not resolve the setback.
            branch.setbacks.clear()
        if was_compensating:  # It is in a `finally` block, and the error is gone.
            self.fallbacks.append(name)

    def record_failure(self, name: str, error: BaseException, branch: Branch) -> BaseException:
        """Remember the error that an entry is about to raise, and return it."""
        self._failures[name] = error
        branch.setbacks.add(name)
        return error

    def join(self, errors: list[BaseException]) -> None:
        """Treat the errors of all branches as raised along with the first."""
        self._siblings.setdefault(id(errors[0]), []).extend(errors)

    def refuse(self, action: str) -> NotDurable:
        """Return the error for an action that would ignore the recorded compensation."""
        self.refusal = self.refusal or NotDurable(
            f"The handler tried to {action}, but the run has already compensated in step {min(self._recorded)!r} for "
            "an error that no longer occurs. It cannot continue, because its earlier steps may have been undone. "
            "Use `actorjobs runs explain` to see how to start over."
        )
        return self.refusal

    def next_handled_seq(self, branch: Branch) -> float:
        """Return the `seq` of the first `HANDLED` step that a branch has yet to reach, or infinity."""
        return min((entry.seq for entry in self.handled.in_sequence_with(branch)), default=math.inf)

    def describe_bypass(self, action: str) -> str:
        """Return the error message for an action that would bypass a `HANDLED` step."""
        return (
            f"The handler tried to {action} without passing through step {min(self.handled.entries)!r}, which "
            "responded to an error and may have undone earlier steps. If a release has changed the handler, restore "
            f"the path to that step, and retry the run. {FORCE_ADVICE}"
        )

    def default_roles(self, entries: Mapping[str, Entry], error: BaseException | None) -> dict[str, Role]:
        """Return the roles that apply unless `conclude` assigns others. They allow automatic retries."""
        roles = dict.fromkeys([*self._causes, *self.handled.entries], Role.HANDLED)
        if error is None or type(error) in _BUGS or self._find_raised(error):
            return roles
        # If the handler gives up after a failure that it caught, its last step may have compensated.
        steps = (entry for entry in entries.values() if entry.kind in STEP_KINDS)
        step = max(steps, key=lambda entry: entry.seq, default=None)
        if self._failures and step is not None and step.state == StepState.DONE:
            roles[step.name] = Role.HANDLED
        waits = (entry for entry in entries.values() if entry.kind == StepKind.WAIT)
        last = max(waits, key=lambda entry: entry.seq, default=None)
        if last is not None and last.state == StepState.DONE and last.source is None:
            roles[last.name] = Role.UNCLEAR  # The steps after the timeout may have compensated for it.
        return roles

    def _find_raised(self, error: BaseException | None) -> set[str]:
        """Return the entries whose failures led to an error."""
        escaped = self.trace(error)
        return {name for name, failure in self._failures.items() if id(failure) in escaped}

    def conclude(
        self, entries: Mapping[str, Entry], root: Branch, error: BaseException | None, *, overdue: bool
    ) -> dict[str, Role]:
        """Return the roles of the entries, once the handler has returned or raised `error`."""
        escaped = self.trace(error)
        causes = {id(cause): cause for cause in self._causes.values()}
        fatal = {key for key, cause in causes.items() if not escaped.isdisjoint(self.trace(cause))}
        steps = {name for name, cause in self._causes.items() if id(cause) in fatal and name in entries}
        raised = self._find_raised(error)
        if error is None and (self.unreached.entries or self.refusal):
            self.refuse("return")
        if steps:
            is_bug = error is not None and type(error) in _BUGS and error.__cause__ is None
            is_cut_short = is_bug and id(error) not in causes
            return self._conclude_compensation(entries, steps, raised, cut_short=is_cut_short, overdue=overdue)
        if self.unreached.entries or self.refusal:
            return self._conclude_unreached(entries, raised)
        repeated = set[str]() if error is None else (raised & root.setbacks if raised else root.setbacks)
        return dict.fromkeys(raised - root.setbacks, Role.UNCLEAR) | dict.fromkeys(repeated, Role.RAISED)

    def _conclude_compensation(
        self, entries: Mapping[str, Entry], steps: set[str], raised: set[str], *, cut_short: bool, overdue: bool
    ) -> dict[str, Role]:
        failed = (raised & self._responses) | {name for name in steps if entries[name].state == StepState.FAILED}
        answered = {id(self._causes[name]) for name in steps}
        done = [entries[name] for name in steps if entries[name].state == StepState.DONE]
        # A later step may have taken the place of one whose failure was suppressed.
        stalled = {name for name in failed - raised if not is_followed(entries[name], done)} | (failed & raised)
        stalled = {name for name in stalled if id(self._failures.get(name)) not in answered}
        if overdue and any(entries[name].state == StepState.CANCELED for name in stalled):
            return dict.fromkeys(steps, Role.ABANDONED)  # The deadline would cancel every retry.
        if stalled or cut_short:
            role = Role.COMPENSATING
        elif failed & steps or any(entry.state == StepState.PENDING for entry in self.unreached.entries.values()):
            # A failed refund that led to an alert looks like a failed fallback that led to a refund.
            role = Role.ABANDONED
        else:
            role = Role.COMPENSATED
        roles = dict.fromkeys([*steps, *self.unreached.entries], role)
        return roles | {name: Role.STALLED if name in steps else Role.RAISED for name in stalled}

    def _conclude_unreached(self, entries: Mapping[str, Entry], raised: set[str]) -> dict[str, Role]:
        """Return the roles if the handler has ended without returning to its compensation."""
        recorded = [entries[name] for name in self._recorded]
        if all(entry.role == Role.COMPENSATED for entry in recorded):
            return dict.fromkeys(self._recorded, Role.COMPENSATED)
        started = min(entry.seq for entry in recorded)
        if self.refusal or any(entries[name].seq < started for name in raised):
            return dict.fromkeys(self._recorded, Role.ABANDONED)
        return dict.fromkeys(self._recorded, Role.COMPENSATING) | dict.fromkeys(raised, Role.RAISED)

    def trace(self, error: BaseException | None) -> set[int]:
        """Return the IDs of an error and of all errors that led to it."""
        seen: set[int] = set()
        queue = [error]
        while queue:
            error = queue.pop()
            if error is not None and id(error) not in seen:
                seen.add(id(error))
                queue += (error.__cause__, error.__context__, *self._siblings.get(id(error), ()))
                if isinstance(error, BaseExceptionGroup):
                    queue += cast("BaseExceptionGroup[BaseException]", error).exceptions
        return seen
