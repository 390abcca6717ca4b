"""Convert a worker's metadata to and from the columns that store it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, replace
from functools import cache

from pydantic import TypeAdapter, ValidationError

from actorjobs._codec import encode
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.sql.corruption import read_json_column

MAX_METADATA_BYTES = 16 << 20
"""The size limit for worker metadata, which may list many thousands of schedules."""


def metadata_to_row(metadata: WorkerMetadata) -> dict[str, str | None]:
    """Return the columns that store a worker's metadata."""
    return {
        "metadata": encode(asdict(metadata), what="the worker's metadata", limit=MAX_METADATA_BYTES),
        "schedules": metadata.schedules_digest,
        "queues": join_queues(metadata.queues),
    }


def join_queues(names: Iterable[str]) -> str:
    """Return the value of the `queues` column. Release 0.3.0 searches it for a name between spaces."""
    return f" {' '.join(names)} "


@cache
def _metadata_adapter() -> TypeAdapter[WorkerMetadata]:
    return TypeAdapter(WorkerMetadata)


def parse_worker_metadata(text: str | None) -> WorkerMetadata | None:
    """Parse stored worker metadata, or return `None` if it is missing or invalid."""
    stored = read_json_column({"metadata": text}, "metadata", dict, [])
    if stored is None:
        return None
    validate = _metadata_adapter().validate_python
    try:
        metadata = validate(stored)  # This ignores unknown fields, which a newer worker may have written.
    except ValidationError as error:
        invalid = {detail["loc"][0] for detail in error.errors()}
        metadata = validate({name: value for name, value in stored.items() if name not in invalid})
    return replace(metadata, schedules=tuple(metadata.schedules))
