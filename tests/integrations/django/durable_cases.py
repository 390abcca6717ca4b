"""Cases for Django's test runner that cover durable handlers."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal
from django.db import transaction
from django.test import TestCase, TransactionTestCase

import actorjobs as aj
from actorjobs.integrations.django.runtime import runtime
from actorjobs.testing import InlineDispatcher, RecordingDispatcher, fake_context
from tests.integrations.django.shop.durable import (
    atomic_around_step,
    atomic_in_async_step,
    atomic_in_step,
    query_in_thread,
    send_between_steps,
    send_in_step,
    welcome,
)
from tests.integrations.django.shop.models import Order


class OnAWorker(TransactionTestCase):
    def setUp(self) -> None:
        self.portal = self.enterContext(start_blocking_portal())
        self.enterContext(self.portal.wrap_async_context_manager(runtime))

    def wait(self, handle: aj.RunHandle[Any]) -> aj.types.Run:
        return self.portal.call(runtime.runs.wait, handle.id, 60)

    def count_children(self, handle: aj.RunHandle[Any]) -> int:
        return len(self.portal.call(partial(runtime.runs.list, parent=handle.id)))

    def assert_refused(self, handle: aj.RunHandle[Any], reason: str) -> None:
        run = self.wait(handle)
        assert (run.state, [error.name for error in run.errors]) == (aj.RunState.DEAD_LETTERED, ["NotDurable"])
        assert reason in run.errors[0].message
        assert self.count_children(handle) == 0

    def assert_sent_once(self, kind: str) -> None:
        handle = send_in_step.dispatch_sync(kind)
        while (state := self.portal.call(handle.run).state) is not aj.RunState.SCHEDULED:
            assert state is not aj.RunState.DEAD_LETTERED
            time.sleep(0.01)
        self.portal.call(runtime.runs.send, handle.id, "resume")
        assert (self.wait(handle).result, self.count_children(handle)) == (1, 1)

    def test_dispatch_between_steps_is_refused(self) -> None:
        self.assert_refused(send_between_steps.dispatch_sync("job"), "outside of a step")

    def test_enqueue_between_steps_is_refused(self) -> None:
        self.assert_refused(send_between_steps.dispatch_sync("task"), "outside of a step")

    def test_dispatch_in_a_retried_step_happens_once(self) -> None:
        self.assert_sent_once("job")

    def test_enqueue_in_a_retried_step_happens_once(self) -> None:
        self.assert_sent_once("task")

    def test_atomic_block_around_a_step_is_refused(self) -> None:
        self.assert_refused(atomic_around_step.dispatch_sync(), "transaction")
        assert not Order.objects.exists()

    def test_atomic_block_in_a_step_commits_once(self) -> None:
        handle = atomic_in_step.dispatch_sync()
        assert (self.wait(handle).result, self.count_children(handle)) == (1, 1)

    def test_def_step_of_an_async_handler_closes_its_connection(self) -> None:
        assert self.wait(query_in_thread.dispatch_sync()).result == 0


class WithTestingHelpers(TestCase):
    """The transaction that `TestCase` wraps around each test is not the handler's."""

    def test_atomic_block_around_a_step_is_refused(self) -> None:
        with pytest.raises(aj.errors.NotDurable, match="transaction"):
            atomic_around_step(fake_context())

    def test_checkpoint_in_an_atomic_block_is_refused(self) -> None:
        ctx = fake_context()
        ctx.checkpoint_sync(page=1)
        with transaction.atomic(), pytest.raises(aj.InvalidOption, match="Commit first"):
            ctx.checkpoint_sync(page=2)

    def test_atomic_block_in_a_step_works(self) -> None:
        with RecordingDispatcher() as dispatched:
            assert atomic_in_step(fake_context()) == 1
        assert len(dispatched.of(welcome)) == 1

    def test_dispatch_between_steps_is_refused(self) -> None:
        with pytest.raises(aj.errors.NotDurable, match="outside of a step"):
            send_between_steps(fake_context(), "job")

    async def test_inline_steps_use_the_test_connection(self) -> None:
        await Order.objects.acreate(total=1)
        with InlineDispatcher():
            assert await (await atomic_in_async_step.dispatch()).result() == 2


class Inline(TransactionTestCase):
    """Without a test transaction, an inline `def` handler has its own thread."""

    def test_atomic_block_around_a_step_is_refused(self) -> None:
        with InlineDispatcher(), pytest.raises(aj.errors.NotDurable, match="transaction"):
            atomic_around_step.dispatch_sync()

    def test_atomic_block_in_a_step_works(self) -> None:
        # The first try rolls back a dispatch, which has already been performed.
        with pytest.raises(aj.InvalidOption, match="rolling back"), InlineDispatcher():
            atomic_in_step.dispatch_sync()
        assert Order.objects.count() == 1
