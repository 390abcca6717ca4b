"""Deliver webhooks with custom backoff, idempotency keys, cancellation and replay.

Usage: python examples/deliver_webhook.py
"""

import asyncio
from datetime import UTC, datetime, timedelta

from pydantic import BaseModel

import actorjobs as aj


class Webhook(BaseModel):
    url: str
    event: str


class Endpoint:
    """A fake third-party server that fails its first three requests."""

    calls = 0

    @classmethod
    async def post(cls, url: str, event: str) -> int:
        cls.calls += 1
        if cls.calls <= 3 or "broken" in url:
            raise ConnectionError("503 from the endpoint")
        return 204


# Real delays would be 10, 30, 120, 300 and 900 seconds. These are 100 times shorter. The last delay repeats.
@aj.job("webhooks:deliver", retry=aj.Retry(attempts=8, backoff=aj.Custom(0.1, 0.3, 1.2, 3, 9)))
async def deliver(webhook: Webhook, ctx: aj.JobContext) -> int:
    return await Endpoint.post(webhook.url, webhook.event)


async def main() -> None:
    async with aj.Runtime(jobs=[deliver]) as runtime:
        hook = Webhook(url="https://example.org/hook", event="paid")
        first = await deliver.dispatch(hook, idempotency_key="evt_1")
        second = await deliver.dispatch(hook, idempotency_key="evt_1")
        print("same key, same run:", first.id == second.id, second.existing)
        try:
            await deliver.dispatch(Webhook(url=hook.url, event="refunded"), idempotency_key="evt_1")
        except aj.IdempotencyConflict as conflict:
            print("a different payload conflicts with the first run:", conflict.run_id == first.id)

        print("delivered:", await first.result(timeout=60), "after", (await first.run()).attempt, "attempts")
        for entry in await runtime.runs.history(first.id):
            print(f"  {entry.event:<10} {entry.state}")

        later = await deliver.dispatch(hook, run_at=datetime.now(UTC) + timedelta(hours=1))
        print("canceled before it started:", (await later.cancel(reason="not needed")).state)

        broken = Webhook(url="https://broken", event="paid")
        failed = await deliver.options(retry=aj.Retry(attempts=1)).dispatch(broken)
        dead = await runtime.runs.wait(failed.id, timeout=60)
        print("dead letter:", dead.state, dead.errors[-1].message)
        fixed = Webhook(url="https://example.org/new", event="paid")
        # Only a replay can correct a payload. After an outage, use runtime.runs.retry().
        replayed = await runtime.runs.replay(failed.id, reason="endpoint moved", payload=fixed)
        print("replayed:", await replayed.result(timeout=60), (await replayed.run()).replay_of == failed.id)


if __name__ == "__main__":
    asyncio.run(main())
