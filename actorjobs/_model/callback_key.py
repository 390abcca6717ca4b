"""The idempotency key that marks a run as the `on_failure` callback of its parent."""

from __future__ import annotations

from typing import Final

CALLBACK_KEY_PREFIX: Final = "on_failure("


def build_callback_key(run_id: str, attempt: int) -> str:
    """Return the key of the callback for the attempt that dead-lettered a run."""
    return f"{CALLBACK_KEY_PREFIX}{run_id}:{attempt})"


def is_callback_key(idempotency_key: str | None) -> bool:
    return idempotency_key is not None and idempotency_key.startswith(CALLBACK_KEY_PREFIX)
