"""The conformance suite that every store must pass.

`tests/store/test_conformance.py` runs `StoreSuite` on each database. A subclass
provides the `open_store` fixture and the methods `limit`, `write_schedule` and
`transactions` (see `StoreFixtures`). All stores in a test use the same database, and
several may share a namespace, as processes do.

A subclass with `virtual_time=False` and a `clock` fixture that returns a `SystemClock`
uses the database's clock and omits the tests that advance time.
"""

from tests.store.conformance.backlog import Counting
from tests.store.conformance.claim import Delivering
from tests.store.conformance.features.dependencies import Waiting
from tests.store.conformance.features.depth import Reconciling
from tests.store.conformance.features.limits import Limiting
from tests.store.conformance.features.schedules import Scheduling
from tests.store.conformance.features.uniqueness import Uniqueness
from tests.store.conformance.insert import Accepting
from tests.store.conformance.leases import Leasing
from tests.store.conformance.manage import Managing
from tests.store.conformance.queue_control import ControllingQueues
from tests.store.conformance.read import Reading
from tests.store.conformance.retention import Sweeping
from tests.store.conformance.search import Searching
from tests.store.conformance.settle import Settling
from tests.store.conformance.support import OpenStore, OpenTransaction
from tests.store.conformance.transactions import Transactions


class StoreSuite(
    Accepting,
    Uniqueness,
    Transactions,
    Delivering,
    Settling,
    Leasing,
    ControllingQueues,
    Counting,
    Sweeping,
    Reading,
    Managing,
    Scheduling,
    Waiting,
    Searching,
    Limiting,
    Reconciling,
):
    """All conformance tests."""


__all__ = ["OpenStore", "OpenTransaction", "StoreSuite"]
