"""The derivation of `ctx.idempotency_key`, which must not change between releases."""

from __future__ import annotations

from typing import Any

from actorjobs._model.run import Envelope
from actorjobs._model.work_key import derive_run_key, derive_step_key


def run_key(job: str = "charge", **fields: Any) -> str | None:
    return derive_run_key(Envelope(job=job, queue="default", **fields))


def test_run_without_an_idempotency_key_uses_its_id() -> None:
    assert run_key(tenant="acme") is None


def test_inherited_key_is_used_unchanged() -> None:
    assert run_key(work_key="inherited") == "inherited"
    assert run_key(work_key="inherited", idempotency_key="order-1") == "inherited"


def test_run_key_is_a_hash_of_the_job_tenant_and_idempotency_key() -> None:
    assert run_key(idempotency_key="order-1") == "f27feb52-5f22-5450-85a7-6a78a58a3307"
    assert run_key(idempotency_key="order-1", tenant="acme") == "0ea4d43d-1385-5700-9cc6-91c1e8106eef"
    assert run_key("refund", idempotency_key="order-1") == "77efdf8a-33b4-5a51-90c1-3749166a47b6"


def test_step_key_is_a_hash_of_the_run_key_and_step_name() -> None:
    assert derive_step_key("run", "Überweisung") == "8fa7d3ae-a6df-5064-8bc4-d273eb24bc19"
