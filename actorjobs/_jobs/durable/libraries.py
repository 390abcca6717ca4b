"""Access to the current branch for integrations, which do not receive the context."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable
from contextlib import asynccontextmanager
from typing import Any, TypeVar, cast

from actorjobs._jobs.dispatch.routing import current_effect_scope, effect_scope
from actorjobs._jobs.durable.branches import TIMEOUT_ADVICE, Branch
from actorjobs._jobs.durable.context import BranchGroup, DurableContext, get_journal
from actorjobs._jobs.durable.steps import on_loop
from actorjobs.errors import RunCanceled

T = TypeVar("T")


def find_branch_context() -> DurableContext[Any] | None:
    """Return the context if the caller is in a durable handler, but not in a step."""
    branch = current_effect_scope()
    return cast("DurableContext[Any]", branch.gate.ctx) if isinstance(branch, Branch) else None


@asynccontextmanager
async def borrow_branch(ctx: DurableContext[Any], name: str) -> AsyncGenerator[BranchGroup]:
    """Open `ctx.branches()` in a library's task, while the branch's owner awaits it."""
    branch = cast("Branch", effect_scope.get())
    if branch.is_borrowed:
        branch.gate.reject(f"{name!r} runs concurrently with other work in its branch. Use `await ctx.gather(...)`.")
    owner = branch.owner
    has_seen_cancel = branch.has_seen_cancel
    branch.owner = asyncio.current_task()
    branch.is_borrowed = True
    try:
        async with ctx.branches() as group:
            try:
                yield group
            except RunCanceled:
                has_seen_cancel = True
                raise
            except asyncio.CancelledError:
                if isinstance(owner, asyncio.Task) and owner.cancelling():
                    branch.gate.reject(f"The handler has canceled {name!r}, which cannot be recorded. {TIMEOUT_ADVICE}")
                raise
    except RunCanceled:
        # A library that is already raising another error may discard the cancellation of an abandoned branch.
        branch.has_seen_cancel &= has_seen_cancel
        raise
    finally:
        branch.owner = owner
        branch.is_borrowed = False


def run_branch_sync(ctx: DurableContext[Any], name: str, work: Awaitable[T]) -> T:
    """Await `work` as a branch on the event loop, from the thread of a `def` handler."""
    journal = get_journal(ctx)
    group = BranchGroup(journal, journal.enter(name, in_thread=True))
    return on_loop(journal, lambda: group.run(work))


def qualify(ctx: DurableContext[Any], name: str, operation: str = "") -> str:
    """Return the name of an operation's journal entry in this scope."""
    return ctx._qualify(name, operation)  # pyright: ignore[reportPrivateUsage]


def number_use(ctx: DurableContext[Any], name: str) -> str:
    """Return the name of an operation's next use in this scope, as for a repeated sleep."""
    qualified = qualify(ctx, name)
    return name + get_journal(ctx).claim_repeatable(qualified, cast("Branch", effect_scope.get()))[len(qualified) :]
