"""Tests that errors, jobs and handles can be pickled and copied."""

from __future__ import annotations

import copy
import pickle

import pytest

import actorjobs as aj
from actorjobs import errors

FACTORIES = {
    "IdempotencyConflict": lambda: aj.IdempotencyConflict("taken", run_id="a"),
    "DuplicateRun": lambda: aj.DuplicateRun("twice", run_id="a"),
    "NewerKeyHolder": lambda: errors.NewerKeyHolder("too new", run_id="a"),
    "RunFailed": lambda: aj.RunFailed("failed", run_id="a", state="canceled"),
    "StepFailed": lambda: aj.StepFailed("charge", message="down", failures=2, types=["builtins.OSError"]),
    "Snooze": lambda: aj.Snooze(3),
    "RetryLater": lambda: aj.RetryLater(3, "busy"),
}
ERROR_CLASSES = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, BaseException)]


@pytest.mark.parametrize("kind", ERROR_CLASSES, ids=lambda kind: kind.__name__)
def test_an_error_survives_pickle_and_copy(kind: type[BaseException]) -> None:
    error = FACTORIES.get(kind.__name__, lambda: kind("why"))()
    error.add_note("a note")
    for clone in (pickle.loads(pickle.dumps(error)), copy.copy(error), copy.deepcopy(error)):
        assert type(clone) is kind
        assert (str(clone), vars(clone)) == (str(error), vars(error))


@aj.job("test:pickled")
async def pickled(n: int) -> int:
    return n


class Pickled(aj.Job[aj.Envelope, int]):
    name = "test:pickled-class"

    async def perform(self, payload: aj.Envelope, ctx: aj.JobContext) -> int:
        return 1


def test_jobs_and_handles_survive_pickle_and_copy() -> None:
    for job in (pickled, Pickled):
        assert pickle.loads(pickle.dumps(job)) is copy.deepcopy(job) is job
        for clone in (pickle.loads(pickle.dumps(job.handle("a"))), copy.deepcopy(job.handle("a"))):
            assert repr(clone) == repr(job.handle("a"))
