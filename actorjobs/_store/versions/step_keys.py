"""Recognize the dispatches that a step repeats after a release has changed their job.

The generated key of such a dispatch hashes the job's name and payload. A dispatch that
means the same as one from an earlier attempt takes over that dispatch's keys.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from sqlalchemy import Connection

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.versions.payloads import has_same_arguments, is_partial, normalize_arguments
from actorjobs._model.durable import GENERATED_KEY, EffectKey, effect_digest
from actorjobs._model.run import Envelope, Run
from actorjobs._store.context import StoreContext
from actorjobs._store.sql.dialect import KeyRange
from actorjobs._store.sql.new_rows import NewRun
from actorjobs._store.sql.run_rows import follow_links, row_to_run
from actorjobs._store.sql.run_types import RunId, RunRow
from actorjobs._store.versions.keys import fetch_in_ranges, incomparable_error
from actorjobs.errors import PayloadInvalid, RunStateConflict

MAX_CACHED_STEPS: Final = 32
_NAMED_DISPATCH: Final = effect_digest(("", None))

_ContentKey: TypeAlias = tuple[object, tuple[str, str]]
"""The digest or the normalized arguments of a dispatch, and the position of its key."""


def has_content_key(envelope: Envelope) -> bool:
    """Return `True` if a step has generated the envelope's key from its payload."""
    if envelope.idempotency_key is None or not envelope.idempotency_key.startswith(GENERATED_KEY):
        return False
    key = EffectKey.parse(envelope.idempotency_key)
    return key.owner == envelope.parent and key.number != "" and key.digest != _NAMED_DISPATCH


@dataclass(frozen=True)
class _Parent(RunId):
    attempt: int
    replay_of: str | None

    @property
    def may_have_dispatched(self) -> bool:
        """Whether an earlier attempt or a replayed run may have performed the run's steps."""
        return self.attempt != 1 or self.replay_of is not None


class _Child(NamedTuple):
    run: Run
    key: EffectKey
    shared_key: str | None


@dataclass(slots=True)
class _Children:
    """The runs of one job that a step has dispatched in earlier attempts."""

    job: Definition | None
    by_content: dict[_ContentKey, _Child] = field(default_factory=dict[_ContentKey, _Child])
    newer: Run | None = None
    """A run with a version that this code cannot read."""

    def add(self, row: RunRow) -> None:
        child = _Child(row_to_run(row.to_values()), EffectKey.parse(row.idempotency_key), row.work_key)
        for content in filter(None, (child.key.digest, self._normalize(child.run))):
            self.by_content.setdefault((content, child.key.position), child)
        if self.job is not None and child.run.version > self.job.version:
            self.newer = child.run

    def find(self, envelope: Envelope, key: EffectKey) -> _Child | None:
        if (key.digest, key.position) in self.by_content:
            return self.by_content[key.digest, key.position]
        if not self.by_content:
            return None
        if not is_partial(envelope):
            return self.by_content.get((self._normalize(envelope), key.position))
        candidates = (child for child in self.by_content.values() if child.key.position == key.position)
        return next((child for child in candidates if has_same_arguments(self.job, child.run, envelope)), None)

    def _normalize(self, run: Run | Envelope) -> bytes | None:
        try:
            return None if self.job is None else normalize_arguments(self.job, run)
        except PayloadInvalid:
            return None


class StepKeys:
    """The earlier dispatches of recent steps, cached because a step may dispatch in a loop."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._cache: dict[object, _Children] = {}

    def reuse(self, connection: Connection, new: dict[int, NewRun]) -> dict[str, RunStateConflict]:
        """Replace the keys of the repeated dispatches in `new`.

        Returns:
            An error by run ID for each dispatch that may repeat a run of a newer version.
        """
        errors: dict[str, RunStateConflict] = {}
        generated = {index: envelope for index, (envelope, _) in new.items() if has_content_key(envelope)}
        if not generated:
            return errors
        for index, children in self._load(connection, generated).items():
            envelope, row = new[index]
            key = EffectKey.parse(envelope.idempotency_key)
            if child := children.find(envelope, key):
                # The key keeps its owner, so a replay dispatches again, with the same `ctx.idempotency_key`.
                run_key = str(child.key._replace(owner=key.owner))
                keys = {"idempotency_key": run_key, "work_key": child.shared_key}
                new[index] = NewRun(
                    envelope.model_copy(update=keys),
                    {**row, "idempotency_key": run_key, "work_key": child.shared_key},
                )
            elif children.newer is not None:
                errors[envelope.id] = incomparable_error(envelope, children.newer.id, children.newer.version)
        return errors

    def _load(self, connection: Connection, envelopes: Mapping[int, Envelope]) -> dict[int, _Children]:
        """Return the earlier dispatches of each envelope's step, unless its run is in its first attempt."""
        parents = self._fetch_parents(connection, {envelope.parent or "" for envelope in envelopes.values()})
        loaded: dict[object, _Children] = {}
        missing: list[tuple[_Children, str, KeyRange]] = []
        found: dict[int, _Children] = {}
        for index, envelope in envelopes.items():
            parent = parents.get(envelope.parent or "")
            if parent is None or not parent.may_have_dispatched:
                continue
            step = EffectKey.parse(envelope.idempotency_key).step
            cache_key = parent.id, parent.attempt, step, envelope.job, envelope.tenant
            children = self._cache.get(cache_key) or loaded.get(cache_key)
            if children is None:
                children = _Children(self._context.jobs.definitions.get(envelope.job))
                loaded[cache_key] = children
                for owner in follow_links(parents, parent, lambda run: run.replay_of):
                    prefix = EffectKey(owner, step).step_prefix
                    keys = KeyRange(envelope.tenant or "", envelope.job, prefix, f"{prefix}~")
                    missing.append((children, owner, keys))
            found[index] = children
        ranges = [key_range for _, _, key_range in missing]
        fetched = fetch_in_ranges(self._context, connection, RunRow, "idempotency_key", ranges)
        for (children, owner, _), rows in zip(missing, fetched, strict=True):
            for row in rows:
                if row.parent == owner:
                    children.add(row)
        if loaded and len(self._cache) >= MAX_CACHED_STEPS:
            self._cache.clear()
        self._cache |= loaded
        return found

    def _fetch_parents(self, connection: Connection, run_ids: set[str]) -> dict[str, _Parent]:
        """Fetch these runs, the runs that they replay, and so on."""
        parents: dict[str, _Parent] = {}
        while rows := self._context.fetch_by_id(connection, _Parent, run_ids):
            parents |= rows
            run_ids = {row.replay_of for row in rows.values() if row.replay_of}.difference(parents)
        return parents
