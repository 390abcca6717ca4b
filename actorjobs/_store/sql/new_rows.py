"""New runs: what an envelope becomes in the table of runs.

A field of `Envelope` is stored if the table has a column of that name.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from hashlib import sha256
from operator import gt, itemgetter
from typing import Any, TypeAlias, cast

import orjson

from actorjobs._codec import decode, encode
from actorjobs._jobs.dispatch.envelopes import Envelopes
from actorjobs._jobs.options.unique import unique_digest
from actorjobs._model.run import Envelope, is_run_id
from actorjobs._store.schema.columns import EPOCH, JsonText, LongText, ShortText
from actorjobs._store.schema.tables import runs
from actorjobs.errors import ActorJobsError, InvalidOption

New: TypeAlias = tuple[Envelope, dict[str, Any]]
"""An envelope with its row: see `row_of`."""

NewRows: TypeAlias = Sequence[dict[str, Any] | ActorJobsError]
"""For each of some envelopes its row, or why it cannot be kept."""

LARGE_INSERT_SIZE = 1000
"""Rows in one transaction that would hold up others."""

_GIVEN = tuple(str(column.name) for column in runs.c if column.name in Envelope.model_fields.keys() - {"attempt"})
_JSON = tuple(name for name in _GIVEN if isinstance(runs.c[name].type, JsonText) and name != "payload")
_TEXTS = tuple(
    name for name in _GIVEN if isinstance(runs.c[name].type, ShortText | LongText) and name not in ("payload", *_JSON)
)
_LONGEST = tuple(getattr(runs.c[name].type, "length", None) or math.inf for name in _TEXTS)
_given_by, _texts_of = (cast("Callable[[Any], tuple[Any, ...]]", itemgetter(*names)) for names in (_GIVEN, _TEXTS))

COLUMNS = (*_GIVEN, "fingerprint", "uniqueness_config", "unique_digest")
"""What `row_of` gives, in this order."""
DATED = ("state", "inserted_at", "available_at", "expires_at", "key_expires_at")
"""What `dated` adds."""
OWN_COLUMNS = ("id", "payload", "traceparent")
"""The columns in which the runs of `Envelopes` differ, in the order of `Envelopes.own`."""

_LARGEST_INTEGER = 2**31 - 1
_LONGEST_SECONDS = 100 * 365 * 86400.0

unstorable = re.compile("[\x00\ud800-\udfff]").search
"""Finds characters that some database refuses: NUL and lone surrogates."""
may_be_id = re.compile("[^\x00\ud800-\udfff]{0,36}").fullmatch
"""Whether a run can have this id: that of a damaged row may be any text."""


def envelopes_to_rows(envelopes: Sequence[Envelope]) -> NewRows:
    rows: list[dict[str, Any] | ActorJobsError] = []
    for envelope in [envelopes.shared] if isinstance(envelopes, Envelopes) else envelopes:
        try:
            rows.append(envelope_to_row(envelope))
        except ActorJobsError as refusal:
            rows.append(refusal)
    if not isinstance(envelopes, Envelopes):
        return rows
    [row] = rows
    if isinstance(row, ActorJobsError):
        return [row] * len(envelopes)
    return [{**row, "id": run_id, "payload": payload, "traceparent": trace} for run_id, payload, trace in envelopes.own]


def envelope_to_row(envelope: Envelope) -> dict[str, Any]:
    """The row of a new run, except for what depends on the time: see `dated`.

    `InvalidOption` if the envelope holds what some database would refuse. There the other envelopes of its group would
    fail with it."""
    given = vars(envelope)
    row = dict(zip(_GIVEN, _given_by(given), strict=False))
    together = "".join(texts := [text or "" for text in _texts_of(given)])
    if "\0" in together or not together.isascii() or any(map(gt, map(len, texts), _LONGEST)):
        _check_texts(texts)
    if not is_run_id(envelope.id):
        raise InvalidOption("an envelope's id is a UUID in lower case: leave it out to get one")
    if envelope.priority not in range(10):
        raise InvalidOption(f"priority lies between 0 and 9, not {envelope.priority}")
    if not 0 <= envelope.version <= _LARGEST_INTEGER or not 0 <= envelope.max_attempts <= _LARGEST_INTEGER:
        raise InvalidOption(f"version and max_attempts lie between 0 and {_LARGEST_INTEGER}")
    for name in ("delay", "timeout", "expires_in", "key_expires_in", "retention"):
        if (seconds := given[name]) is not None and not 0 <= seconds <= _LONGEST_SECONDS:
            raise InvalidOption(f"{name} is a number of seconds, from 0 to a hundred years")
    if envelope.delay and envelope.expires_in is not None and envelope.delay >= envelope.expires_in:
        raise InvalidOption("the run would expire before its delay is over: give it a longer expires_in")
    for name in _JSON:
        row[name] = encode(row[name], what=name) if row[name] else None
    row["payload"] = encode(envelope.payload)
    row["tenant"] = envelope.tenant or ""
    row["deduplication_key"] = envelope.deduplication_key or envelope.idempotency_key
    row["fingerprint"] = None if envelope.idempotency_key is None else fingerprint(envelope)
    row["uniqueness_config"] = row["unique_digest"] = None
    if (unique := envelope.unique) is not None:
        digest = unique_digest(envelope)
        row["uniqueness_config"] = encode(unique, what="unique")
        row["unique_digest"] = digest if unique.get("at") is None else digest_at(digest, unique, EPOCH)
    return row


def _check_texts(texts: Sequence[str]) -> None:
    for name, value, longest in zip(_TEXTS, texts, _LONGEST, strict=True):
        if len(value) > longest:
            raise InvalidOption(f"{name} has at most {longest} characters, not {len(value)}")
        if unstorable(value):
            raise InvalidOption(f"{name} holds a NUL character or a lone surrogate, which cannot be stored")


def fingerprint(envelope: Envelope) -> str:
    """A digest of the payload and the constructor arguments. It shows when one idempotency key is used for two
    things."""
    parts = [decode(encode(part)) for part in (envelope.payload, envelope.constructor_args)]
    content = orjson.dumps(parts, option=orjson.OPT_SORT_KEYS)
    return sha256(content).hexdigest()


def add_timestamps(new: New, now: datetime, written: Callable[[datetime], Any]) -> dict[str, Any]:
    """The row of a run that is accepted now. (PostgreSQL works this out by itself.) `written` turns a time into the
    database's."""
    envelope, row = new
    due = now + timedelta(seconds=envelope.delay) if envelope.delay else now
    if envelope.run_at is not None:
        due = max(due, envelope.run_at)
    expires_in, key_expires_in = envelope.expires_in, envelope.key_expires_in
    inserted_at = written(now)
    return {
        **row,
        "unique_digest": row["unique_digest"] and digest_at(row["unique_digest"], envelope.unique, now),
        "state": "scheduled" if due > now else "queued",
        "inserted_at": inserted_at,
        "available_at": inserted_at if due is now else written(due),
        "expires_at": None if expires_in is None else written(now + timedelta(seconds=expires_in)),
        "key_expires_at": None if key_expires_in is None else written(now + timedelta(seconds=key_expires_in)),
    }


def digest_at(digest: str | None, unique: Mapping[str, Any] | None, at: datetime) -> str | None:
    """The digest as the row has it: that of a run which is unique in a period ends with the number of the period. The
    run of a schedule says itself `at` how many seconds since the epoch its tick was."""
    period = None if unique is None else unique.get("period")
    if digest is None or unique is None or period is None or "." in digest:
        return digest
    moment = unique.get("at")
    seconds = moment if isinstance(moment, int | float) else (at - EPOCH).total_seconds()
    return f"{digest}.{int(seconds // period)}"
