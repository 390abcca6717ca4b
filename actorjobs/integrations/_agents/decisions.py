"""Validate and combine the decisions on deferred tool calls.

Pydantic AI does not pass the pending calls to the waiter. So the waiter only asks, and
leaves a `Review` to the capability, which receives the calls next.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Annotated, Any

from pydantic import AfterValidator, TypeAdapter
from pydantic_ai import DeferredToolRequests, DeferredToolResults, RunContext, ToolDenied
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.exceptions import ToolFailed

from actorjobs._jobs.durable.context import DurableContext, get_journal
from actorjobs._jobs.durable.libraries import qualify

_RESULTS = TypeAdapter(DeferredToolResults)


def find_review_wait(ctx: RunContext[Any]) -> str | None:
    """Return the wait name of the last handler that takes a token, if it is unambiguous."""
    handlers = (handler for handler in ctx.capabilities.values() if isinstance(handler, HandleDeferredToolCalls))
    names = [handler.name for handler in handlers if handler.get_ordering()]  # The other handlers have no ordering.
    return names[-1] if names and names.count(names[-1]) == 1 else None


@dataclass
class Review:
    """A wait for decisions whose token has been delivered."""

    name: str
    message: str
    timeout: timedelta | None

    async def collect(
        self, ctx: DurableContext[Any], requests: DeferredToolRequests, *, once: bool
    ) -> DeferredToolResults:
        """Wait until every call is decided or has timed out, or for one message if `once`."""
        journal = get_journal(ctx)
        kind: Any = Annotated[dict[str, Any], AfterValidator(partial(_check_decision, requests))]
        results = DeferredToolResults()
        timeout = self.timeout
        while (remaining := requests.remaining(results)) is not None:
            received = await ctx.wait_any(self.name, (self.message, kind), timeout=timeout)
            results.update(self._deny(remaining) if received is None else _RESULTS.validate_python({**received.value}))
            if once:
                break
            if due_at := journal.entries[qualify(ctx, self.name, "wait_any")].due_at:
                timeout = due_at - journal.backend.now()
        return results

    def _deny(self, requests: DeferredToolRequests) -> DeferredToolResults:
        reason = f"No decision on this tool call arrived within {self.timeout}."
        return requests.build_results(
            approvals={call.tool_call_id: ToolDenied(reason) for call in requests.approvals},
            calls={call.tool_call_id: ToolFailed(reason) for call in requests.calls},
        )


def _check_decision(requests: DeferredToolRequests, value: dict[str, Any]) -> dict[str, Any]:
    decision = _RESULTS.validate_python(value)
    requests.build_results(approvals=decision.approvals, calls=decision.calls)
    pending = {call.tool_call_id for call in (*requests.approvals, *requests.calls)}
    if not (decision.approvals or decision.calls) or {*decision.metadata, *decision.answered_by} - pending:
        raise ValueError(f'Expected "approvals" or "calls" for the pending tool calls {sorted(pending)}.')
    return value
