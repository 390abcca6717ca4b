"""A killed task gets the same hooks and signals before and after its migration."""

from __future__ import annotations

import celery
import pytest

from tests.integrations.celery.conftest import Shop
from tests.support.waiting import until

pytestmark = pytest.mark.slow

EXPECTED = {
    "['hang'] {'pages': 3} errback de 0 TimeLimitExceeded",
    "['hang'] {'pages': 3} task_failure shop.doomed.export TimeLimitExceeded",
    "['hang'] {'pages': 3} on_failure TimeLimitExceeded 1.0",
    "['hang'] {'pages': 3} after_return FAILURE TimeLimitExceeded None",
    "['die', 1, 'pdf'] {'fee': Decimal('2')} errback de 0 WorkerLostError",
    "['die', 1, 'pdf'] {'fee': Decimal('2')} task_failure shop.doomed.export WorkerLostError",
    "['die', 2] {} errback de 1 WorkerLostError",
    "['die', 2] {} task_failure shop.doomed.export WorkerLostError",
    "['reject'] {} errback de 0 Reject",
    "['reject'] {} task_failure shop.doomed.export Reject",
}


@pytest.mark.parametrize("worker", ["actorjobs", pytest.param("celery", marks=pytest.mark.long)])
async def test_killed_task_gets_its_hooks_and_signals(shop: Shop, sqlite_url: str, worker: str) -> None:
    shop.environment["SHOP_SETTINGS"] = '{"imports": ["shop.doomed"], "beat_schedule": {}}'
    if worker == "actorjobs":
        shop.start_migrated(sqlite_url)
    elif celery.VERSION < (5, 7):
        pytest.skip("Earlier versions of Celery call fewer hooks.")
    else:
        shop.start_worker()
    sent = await shop.produce("""
        from decimal import Decimal
        from shop.doomed import errback, export

        options = {"link_error": errback.s(), "headers": {"locale": "de"}}
        succeeded = export.apply_async(["succeed"], **options)
        succeeded.get()
        results = [
            export.apply_async(["hang"], {"pages": 3}, time_limit=1, **options),
            export.apply_async(["die", 1, "pdf"], {"fee": Decimal(2)}, **options),
            export.apply_async(["retry"], **options),
            export.apply_async(["reject"], **options),
        ]
        sent["errors"] = " ".join(type(result.get(propagate=False)).__name__ for result in results)
    """)
    assert sent["errors"] == "TimeLimitExceeded WorkerLostError WorkerLostError Reject"
    await until(lambda: len(set(shop.log)) >= len(EXPECTED))
    assert set(shop.log) == EXPECTED
    if worker == "actorjobs":  # Celery reports a time limit twice.
        assert len(shop.log) == len(EXPECTED)
