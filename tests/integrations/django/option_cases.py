"""Cases for Django's test runner that cover `settings.ACTORJOBS`. They need WITH_HOOKS=1."""

from __future__ import annotations

from tempfile import TemporaryDirectory
from unittest import mock

import pytest
from django.conf import settings
from django.db import OperationalError, connection, transaction
from django.test import TransactionTestCase, override_settings

import actorjobs as aj
from actorjobs.integrations.django._database import database_url
from actorjobs.integrations.django._settings import load_options
from actorjobs.integrations.django.runtime import DjangoRuntime, runtime
from tests.integrations.django.shop.hooks import LOCALIZED, observed
from tests.integrations.django.shop.jobs import double
from tests.integrations.django.view_cases import get_result, list_runs, rolled_back, worker


class Options(TransactionTestCase):
    def test_middleware_applies_in_a_transaction(self) -> None:
        with rolled_back():
            double.dispatch_sync(1)
        with transaction.atomic():
            run = double.dispatch_sync(2)
        assert [(run.namespace, *run.tags) for run in list_runs()] == [("shop.eu", "checked")]
        with worker():
            assert get_result(run) == 5

    def test_middleware_sets_the_locale_of_threads_and_children(self) -> None:
        runs = [job.dispatch_sync() for job in LOCALIZED]
        with worker():
            assert [get_result(run) for run in runs] == [1, 1, 1]

    def test_policy_applies(self) -> None:
        run = double.dispatch_sync(1)
        with aj.tenant("guest"):
            for denied in (lambda: double.dispatch_sync(1), lambda: runtime.run_sync(run.cancel)):
                with pytest.raises(aj.errors.PolicyDenied):
                    denied()
            with pytest.raises(aj.errors.PolicyDenied):
                runtime._read_sync(run.id)  # The task backend's `get_result` calls this.

    def test_observers_see_only_committed_changes(self) -> None:
        observed.clear()
        with rolled_back():
            runtime.run_sync(double.dispatch_sync(1).cancel)
        with transaction.atomic():
            first = double.dispatch_sync(1)
            runtime.run_sync(first.cancel)
            assert not observed
        second = double.dispatch_sync(1)
        assert observed == [("accepted", first.id), ("canceled", first.id), ("accepted", second.id)]

    def test_dispatch_timeout_applies_outside_a_transaction(self) -> None:
        def outage() -> mock._patch:
            failures = [OperationalError()] * 4

            def connect() -> object:
                if failures:
                    raise failures.pop()
                return mock.DEFAULT

            return mock.patch.object(
                connection, "ensure_connection", side_effect=connect, wraps=connection.ensure_connection
            )

        connection.close()
        with outage():
            double.dispatch_sync(1)
        with pytest.raises(aj.StoreUnavailable), transaction.atomic(), outage():
            double.dispatch_sync(2)
        assert [run.payload for run in list_runs()] == [{"n": 1}]

    def test_invalid_paths_are_rejected(self) -> None:
        key = aj.Keys.generate()
        for name, value in (("observers", ["os.missing"]), ("jobs", ["missing"]), ("encryption", key)):
            with override_settings(ACTORJOBS={name: value}), pytest.raises(aj.InvalidOption, match=name) as raised:
                load_options()
            assert key not in str(raised.value)

    def test_unloadable_task_backend_is_skipped(self) -> None:
        with override_settings(TASKS={"other": {"BACKEND": "does.not.Exist"}, **settings.TASKS}):
            assert "queue_1" in load_options()["queues"]

    async def test_store_must_be_the_django_database(self) -> None:
        async with DjangoRuntime(database="default", store=lambda: database_url("default")).client():
            pass
        with TemporaryDirectory() as directory, pytest.raises(aj.InvalidOption, match="where runs are dispatched"):
            await DjangoRuntime(database="default", store=f"sqlite:///{directory}/other.db").open()
