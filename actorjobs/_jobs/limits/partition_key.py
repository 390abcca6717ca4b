"""The format of partition keys, and of the limit keys in them.

The due runs of a queue that have the same priority, fairness key, and limit keys form a
FIFO partition. A run stores all of these in one indexed column, so that a claim can
skip a blocked partition with one index seek. For example,
`5=acme|crm-api|customer=42` has these parts (`|` stands for `SEPARATOR`):

- `5` encodes priority 4. It is stored as `9 - priority`, so higher priorities sort
  first.
- `acme` is the fairness key.
- `crm-api` and `customer=42` are the limit keys.

A limit without `key=` is named after its owner, as in `job@crm:sync/account=7`. If the
previous limit key has a value and the same owner, only `/account=7` is stored.

The runs of a partition can have different costs, which are in the `costs` column. The
partition key only marks the limit keys that have one.

The column is empty if the run is not yet due or no limits apply to its queue.

Only `PartitionKey` parses and builds this text. The public constants are for SQL
statements, which must match the format.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple

import orjson

from actorjobs._jobs.options.limits import CAP_NAMES, MAX_RATE, MAX_VALUE_LENGTH, name_order
from actorjobs._support.validation import normalize_name
from actorjobs.errors import InvalidOption

SEPARATOR: Final = "\x1f"
HOLDS: Final = "\x02!"
"""The part that follows the key of an `Ordered` limit with `on_dead_letter="hold"`."""
_ORDERED: Final = "\x02"
"""The part that follows the key of any other `Ordered` limit."""
_COST: Final = "\x03"
"""The prefix of the part that follows a limit key with a cost."""
_CHUNK: Final = "*"
"""The prefix that distinguishes the chunk key from the limit keys."""
PARKED: Final = "~"
"""The prefix that sorts a parked partition after all priorities."""
_END: Final = "~"
"""A character that sorts after a digit, `=`, and `SEPARATOR`.

It is not the highest code point, because MySQL cannot list its sessions while a
statement contains that.
"""
END_OF_PARKED: Final = PARKED + _END
_MAX_LENGTH: Final = 500 - len(PARKED)
"""The width of the `partition_key` column, less the room to park the run."""
_CAPS_LENGTH: Final = sum(len(f"{SEPARATOR}{name}=") + MAX_VALUE_LENGTH for name in CAP_NAMES)
"""The most room that the operators' caps can take."""
_DIGEST_LENGTH: Final = 17

UNKNOWN: Final = "?"
"""The value of a limit key whose `by=` function failed in a worker.

All affected runs share this value, so the failure never silently disables a limit.
"""


class PartitionKey(NamedTuple):
    """The parts of a run's `partition_key` column."""

    priority: int = 0
    fairness_key: str | None = None
    """The run's `fair_by` value, or `None` without fair queueing."""
    limit_keys: tuple[str, ...] = ()
    ordered_by: str | None = None
    """The member of `limit_keys` that belongs to an `Ordered` limit, if any."""
    holds_order: bool = False
    """Whether a dead letter blocks the later runs of `ordered_by`."""
    chunk_key: str | None = None
    """The key of the runs that may share a call, as `name=value`.

    It consists of digests, so it exposes no payload field.
    """
    weighted: tuple[tuple[str, str], ...] = ()
    """The members of `limit_keys` that have a cost, each with a digest of its `cost=`."""
    is_parked: bool = False
    """Whether claims skip the run, because an earlier run of its order blocks it."""

    @staticmethod
    @lru_cache(16_384)  # Dispatches also fill the cache, so it must stay small in a web process.
    def parse(text: str) -> PartitionKey:
        """Parse the stored form. An unpartitioned run has no keys."""
        head, *parts = text.removeprefix(PARKED).split(SEPARATOR)
        rank, has_fairness_key, fairness_key = head.partition("=")
        limit_keys: list[str] = []
        weighted: list[tuple[str, str]] = []
        ordered_by = None
        chunk_key = None
        for part in parts:
            if part.startswith(_ORDERED) and limit_keys:
                ordered_by = limit_keys[-1]
            elif part.startswith(_COST) and limit_keys:
                weighted.append((limit_keys[-1], part.removeprefix(_COST)))
            elif part.startswith(_CHUNK):
                chunk_key = part.removeprefix(_CHUNK)
            elif part.startswith("/") and limit_keys:
                limit_keys.append(_read_owner(limit_keys[-1]) + part)
            else:
                limit_keys.append(part)
        return PartitionKey(
            priority=9 - int(rank) if rank.isdecimal() else 0,
            fairness_key=fairness_key if has_fairness_key else None,
            limit_keys=tuple(limit_keys),
            ordered_by=ordered_by,
            holds_order=HOLDS in parts,
            chunk_key=chunk_key,
            weighted=tuple(weighted),
            is_parked=text.startswith(PARKED),
        )

    def format(self) -> str:
        """Return the stored form, with digests for long values if it might not fit the column.

        Raises:
            InvalidOption: The form is too long even with digests.
        """
        key = self._shorten_job_keys()
        text = key._join()
        if len(text) > _MAX_LENGTH:  # Registration rules this out, unless a dispatch chooses another queue.
            key = key._shorten("")
            key.check_length()
            text = key._join()
        return PARKED + text if self.is_parked else text

    def check_length(self) -> None:
        """Raise `InvalidOption` unless the stored form fits without shortening a key that other jobs may have."""
        if len(self._shorten_job_keys()._join()) > _MAX_LENGTH:
            names = ", ".join(name for name in map(limit_name, self.limit_keys) if name not in CAP_NAMES)
            raise InvalidOption(
                f"The keys of these limits are too long to store together: {names}. "
                "Use shorter names, or remove one of the limits with by=."
            )

    def _shorten_job_keys(self) -> PartitionKey:
        """Return a copy with the job's own keys shortened, if any run of the job could need that.

        The decision depends neither on the values nor on the caps. Otherwise, one value
        would have two keys, and each would allow a run.
        """
        if len(self.limit_keys) <= 1:
            return self
        declared = tuple(key for key in self.limit_keys if limit_name(key) not in CAP_NAMES)
        values = [value for value in (self.fairness_key, *map(limit_value, declared)) if value is not None]
        unused = sum(MAX_VALUE_LENGTH - len(value) for value in values)
        longest = len(self._replace(limit_keys=declared)._join()) + unused + _CAPS_LENGTH
        return self._shorten("job@") if longest > _MAX_LENGTH else self

    def _shorten(self, prefix: str) -> PartitionKey:
        """Shorten the keys that start with a prefix, except the order key."""

        def shorten(key: str) -> str:
            return shorten_key(key) if key.startswith(prefix) and key != self.ordered_by else key

        return self._replace(
            limit_keys=tuple(map(shorten, self.limit_keys)),
            weighted=tuple((shorten(key), digest) for key, digest in self.weighted),
        )

    def _join(self) -> str:
        return SEPARATOR.join(self._list_parts())

    def _list_parts(self) -> list[str]:
        head = str(9 - self.priority)
        if self.fairness_key is not None:
            head += f"={self.fairness_key}"
        parts = [head]
        previous_owner = ""
        for key in self.limit_keys:
            owner = _read_owner(key)
            parts.append(key.removeprefix(owner) if owner == previous_owner else key)
            previous_owner = owner
            if key == self.ordered_by:
                parts.append(HOLDS if self.holds_order else _ORDERED)
            parts += [_COST + digest for weighted_key, digest in self.weighted if weighted_key == key]
        if self.chunk_key is not None:
            parts.append(_CHUNK + self.chunk_key)
        return parts

    def read_costs(self, text: str | None) -> dict[str, int]:
        """Return the units by weighted key, given a run's `costs` column.

        The column lists them in the order of `weighted`. If it is corrupt, the run takes
        one whole window.
        """
        values = (text or "").split()
        if len(values) != len(self.weighted) or not all(map(str.isdecimal, values)):
            return {key: MAX_RATE for key, _ in self.weighted}
        return {key: int(value) for (key, _), value in zip(self.weighted, values, strict=True)}

    @property
    def order_key(self) -> str | None:
        """The run's `order_key` column: `ordered_by`, or `""` if its value is `None`."""
        if self.ordered_by is not None and limit_value(self.ordered_by) == "":
            return ""
        return self.ordered_by

    @property
    def chunk_name(self) -> str | None:
        """The name of `chunk_key`, which identifies the job and its `Chunk(by=)`."""
        return None if self.chunk_key is None else limit_name(self.chunk_key)

    def end_of(self, key: str) -> str:
        """Return a bound past the partitions that equal this one up to a limit key."""
        count = self.limit_keys.index(key) + 1
        parts = self._replace(limit_keys=self.limit_keys[:count], chunk_key=None)._list_parts()
        while parts[-1].startswith((_ORDERED, _COST)):
            parts.pop()
        return SEPARATOR.join(parts) + chr(ord(SEPARATOR) + 1)

    @staticmethod
    def end_of_priority(priority: int) -> str:
        """Return a bound past the partitions that have at least this priority."""
        return chr(ord("9") - priority) + _END

    def digest_layout(self) -> str:
        """Return a digest of a key that has only names, for comparison between workers."""
        parts = list(self.limit_keys)
        if self.chunk_key is not None:
            parts.append(_CHUNK + self.chunk_key)
        if self.fairness_key is not None:
            parts.append("=")
        if self.ordered_by is not None:
            parts += [self.ordered_by, HOLDS if self.holds_order else _ORDERED]
        for key, digest in self.weighted:
            parts += [key, _COST + digest]
        return digest_value(SEPARATOR.join(parts))


class Placement(NamedTuple):
    """A run's `partition_key` and `costs` columns."""

    partition_key: str = ""
    costs: str | None = None


def collect_limit_keys(partition_keys: Iterable[str]) -> set[str]:
    """Return the limit keys of all these partitions."""
    return {key for text in partition_keys for key in PartitionKey.parse(text).limit_keys}


def limit_key(name: str, value: object) -> str:
    """Build a limit key such as `tenant=acme`, hashing long or unprintable values."""
    return f"{name}={format_value(value)}"


def shorten_key(key: str) -> str:
    """Replace a limit key's value with a digest if that is shorter. An operator's cap stays whole."""
    name, _, value = key.partition("=")
    return key if len(value) <= _DIGEST_LENGTH or name in CAP_NAMES else limit_key(name, digest_value(value))


def name_own_limit(kind: str, owner: str, selector: str) -> str:
    """Return the name of a limit that has no `key=`, as in `job@crm:sync/customer_id`.

    No `key=` contains `@`. The selector stays whole and last, because erasure finds a
    limit key by its field.
    """
    if len(owner) > MAX_VALUE_LENGTH:  # The end of a dotted path is its most telling part.
        digest = "@" + digest_value(owner).removeprefix("#")[:8]
        owner = owner[len(digest) - MAX_VALUE_LENGTH :] + digest
    return f"{kind}@{owner}/{selector}" if selector else f"{kind}@{owner}"


def _read_owner(key: str) -> str:
    """Return `job@crm:sync` for `job@crm:sync/customer_id=42`, or `""` for any other form of key."""
    owner, has_selector, _ = limit_name(key).partition("/")
    return owner if has_selector and "@" in owner else ""


def limit_subject(key: str) -> tuple[str, str]:
    """Return the kind and name of what a key limits, such as `job` and `crm:sync`."""
    kind, is_own, owner = limit_name(key).partition("@")
    if is_own:
        return kind, owner.partition("/")[0]
    return kind, limit_value(key) or ""


def limit_tenant(key: str) -> str | None:
    """Return the tenant of a cap, or of a key that a limit with `by="tenant"` and no `key=` has."""
    selector = limit_name(key).removeprefix(f"{_read_owner(key)}/")
    return limit_value(key) if selector in ("tenant", name_order("tenant")) else None


def limit_name(key: str) -> str:
    """Return the name of a limit key, such as `customer_id` for `customer_id=42`."""
    return key.partition("=")[0]


def limit_value(key: str) -> str | None:
    """Return the value of a limit key, or `None` if the key is only a name.

    The value is `""` for a run whose `by=` value is `None`.
    """
    _, has_value, value = key.partition("=")
    return value if has_value else None


def has_order_value(order_key: str) -> bool:
    """Return `False` if the key's value is missing, as it is when a payload cannot be decrypted."""
    return bool(order_key) and not order_key.endswith(f"={UNKNOWN}")


def format_value(value: object) -> str:
    """Format a value for a key, hashing it if it is empty, long, or unprintable."""
    if value is None:
        return ""
    if isinstance(value, str):
        text = normalize_name(value)
    else:
        text = orjson.dumps(value, option=orjson.OPT_SORT_KEYS).decode()
    if text and len(text) <= MAX_VALUE_LENGTH and text.isprintable():
        return text
    return digest_value(text)


def digest_value(text: str) -> str:
    """Return the digest that replaces a long, unprintable, or secret value in a key."""
    return "#" + sha256(text.encode()).hexdigest()[: _DIGEST_LENGTH - 1]


def is_digest(value: str) -> bool:
    return value.startswith("#")
