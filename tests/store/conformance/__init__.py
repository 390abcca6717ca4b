"""The conformance suite of stores: the tests that every store must pass.

`tests/store/test_conformance.py` runs `StoreSuite` on each database. A subclass gives the fixture `open_store` and the
methods `limit`, `write_schedule` and `transactions`: see `StoreSetting`. All stores of one test use one database;
several may share a namespace, as processes do. A second class with `virtual_time=False` and a fixture `clock` that
gives a `SystemClock` runs the tests that need no time to pass, on the database's own clock.
"""

from tests.store.conformance.backlog import Counting
from tests.store.conformance.claim import Delivering
from tests.store.conformance.features.dependencies import Waiting
from tests.store.conformance.features.limits import Limiting
from tests.store.conformance.features.schedules import Scheduling
from tests.store.conformance.features.uniqueness import Uniqueness
from tests.store.conformance.insert import Accepting
from tests.store.conformance.leases import Owning
from tests.store.conformance.manage import Managing
from tests.store.conformance.queue_control import Wishing
from tests.store.conformance.read import Reading
from tests.store.conformance.retention import Sweeping
from tests.store.conformance.search import Insight
from tests.store.conformance.settle import Settling
from tests.store.conformance.support import OpenStore, OpenTransaction
from tests.store.conformance.transactions import Transactions


class StoreSuite(
    Accepting,
    Uniqueness,
    Transactions,
    Delivering,
    Settling,
    Owning,
    Wishing,
    Counting,
    Sweeping,
    Reading,
    Managing,
    Scheduling,
    Waiting,
    Insight,
    Limiting,
):
    """Everything that a store must do."""


__all__ = ["OpenStore", "OpenTransaction", "StoreSuite"]
