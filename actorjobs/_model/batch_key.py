"""The format of the key by which a retried handler finds the batches that it created."""

from __future__ import annotations

from typing import NamedTuple

from actorjobs._model.run import ID_LENGTH, is_run_id


class BatchKey(NamedTuple):
    """The parts of a generated batch key. A run's keys form one range of the index."""

    owner: str
    """The ID of the run whose handler created the batch."""
    suffix: str = ""
    """The part that distinguishes the batches of that run."""

    @classmethod
    def parse(cls, text: str) -> BatchKey:
        owner, _, suffix = text.partition(":")
        return cls(owner, suffix)

    def __str__(self) -> str:
        return f"{self.owner}:{self.suffix}"

    @staticmethod
    def find_owner(text: str | None) -> str | None:
        """Return the run ID that a key starts with, if any. The application may have chosen the key."""
        if text is not None and is_run_id(text[:ID_LENGTH]):
            return text[:ID_LENGTH]
        return None

    @staticmethod
    def bounds(*owners: str) -> tuple[str, str]:
        """Return the inclusive bounds of a range that contains all keys of these runs."""
        return str(BatchKey(min(owners))), str(BatchKey(max(owners), "~"))
