"""The typed rows of the batches table that several packages share."""

from __future__ import annotations

from dataclasses import dataclass

from actorjobs._store.schema.typed_row import TypedRow


@dataclass(frozen=True)
class BatchCallbacks(TypedRow):
    """The stored callbacks of a batch."""

    id: str
    then_calls: str | None
    catch_calls: str | None
    finally_calls: str | None

    @property
    def calls(self) -> dict[str, str | None]:
        """The envelopes as a JSON array, by the kind of callback."""
        return {"then": self.then_calls, "catch": self.catch_calls, "finally": self.finally_calls}
