"""Secrets in traced fields and in errors are redacted."""

from __future__ import annotations

from typing import Annotated

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from tests.telemetry.conftest import Traces

SECRET = "hunter2-hunter2"


class Card(BaseModel):
    holder: str
    pin: Annotated[str, Field(repr=False)]


class Payment(BaseModel):
    card: Annotated[Card, aj.Traced()]
    pin: Annotated[str, aj.Traced(), Field(repr=False)]


@aj.job("shop:pay", retry=aj.Retry(attempts=1))
async def pay(payment: Payment) -> None:
    raise ValueError(f"declined: {payment.pin}")


@aj.job("shop:notify", retry=aj.Retry(attempts=1))
async def notify(url: str) -> None:
    raise ValueError(f"cannot reach {url}")


async def test_query_credentials_are_redacted_in_spans_and_logs(
    traces: Traces, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with traces.runtime(sqlite_url, notify):
        run = await notify.dispatch(f"https://example.org/hook?token={SECRET}&page=2")
        with pytest.raises(aj.RunFailed):
            await run.result(timeout=60)
    for output in ("".join(span.to_json() for span in traces.spans), caplog.text):
        assert "&page=2" in output
        assert SECRET not in output


async def test_secret_fields_are_redacted_in_spans(
    traces: Traces, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with traces.runtime(sqlite_url, pay):
        run = await pay.dispatch(Payment(card=Card(holder="ann", pin=SECRET), pin=SECRET))
        with pytest.raises(aj.RunFailed) as failed:
            await run.result(timeout=60)
        recorded = await run.run()
    exported = "".join(span.to_json() for span in traces.spans)
    assert ("ann" in exported, "declined: " in exported, SECRET in exported) == (True, True, False)
    assert SECRET not in caplog.text + str(failed.value) + str(recorded.errors)
    assert recorded.payload["pin"] == SECRET
