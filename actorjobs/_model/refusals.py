"""The reasons by which a bulk retry or replay groups the runs that it leaves unchanged."""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeVar

E = TypeVar("E", bound=Exception)


class Refusal(NamedTuple):
    """The reason for an error, without any detail of one run.

    Attributes:
        reason: One or more sentences that apply to each run.
        override: The option of the bulk command that accepts such a run, if any.
        is_skip: Whether the command leaves such a run by design, so that it is not a failure.
    """

    reason: str
    override: Literal["force", "again"] | None = None
    is_skip: bool = False

    def attach(self, error: E) -> E:
        """Make this the reason of an error, and return the error."""
        vars(error)["_refusal"] = self
        return error


def find_refusal(error: Exception) -> Refusal | None:
    refusal: Refusal | None = vars(error).get("_refusal")
    return refusal


HELD_KEY = Refusal("Another run holds its unique key.")
NOT_REPEATABLE = Refusal("It has already been replayed.")
SUCCEEDED = Refusal("It has succeeded.", override="again")
MUST_RESUME = Refusal(
    "Some of its steps have taken effect. Use `runs retry` to resume it. To start over, cancel it, so that it "
    "compensates, and then replay it by its ID. If its handler has no compensation, undo its steps yourself instead, "
    "and dispatch the job with a new idempotency key."
)
COMPENSATED = Refusal("It has compensated, so it can only start over, with `runs replay` and its ID.")
CANCELING = Refusal(
    "It failed while it was being canceled. Use `runs retry` to finish the cancellation, "
    "or replay it by its ID to undo the cancellation."
)
INTERRUPTED = Refusal(
    "It was canceled while it was handling a failure, and a retry would perform the rest of that block. "
    "To do so, use `runs retry` with its ID. To drop it, use `runs cancel --force`."
)
AWAITED_RUN_FAILED = Refusal("A run that it awaited has failed, and must be recovered first.")
JOURNAL = Refusal("Its journal, or that of a related run, does not allow this command.")
NEEDS_JOB = Refusal("It could overwrite a newer payload, unless you pass --app or register its job.")
OUT_OF_ORDER = Refusal(
    "It is out of order, because a later run of its Ordered key has started. "
    "A forced retry applies it late, and `runs cancel` with its ID drops it.",
    override="force",
)
REPEAT = Refusal(
    "It results from an earlier replay with again=True. To repeat the replays too, pass replayed=True, or --replayed.",
    is_skip=True,
)
DESCENDANT = Refusal("The replay of its ancestor dispatches it again.", is_skip=True)
OUTDATED = Refusal("Its key has a newer payload.", is_skip=True)
