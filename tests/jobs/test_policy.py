"""Tests for `TenantIsolation`, and for the requests that the guard sends to a policy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, get_args

import pytest

import actorjobs as aj
from actorjobs._jobs import policy as policy_module
from actorjobs._jobs.dispatch.routing import ExternalPublisher, external_publisher
from actorjobs._jobs.policy import Access, Action, Guard, PolicyFailed, Resource
from actorjobs._jobs.tenant import request_tenant
from actorjobs._model.run import Envelope
from actorjobs.errors import PolicyDenied
from tests.model.support import make_run
from tests.support.engine import SettlingClock

TARGET: dict[str, Any] = {"tenant": "acme", "job": "mail:send", "queue": "mail"}
ENVELOPE = Envelope(**TARGET)
RUN = make_run(**TARGET, id="a")
OPERATIONS = {(action, resource) for action in get_args(Action) for resource in get_args(Resource)}


class Policy:
    def __init__(self, decide: Callable[[Access], Any] = lambda _access: True) -> None:
        self.decide = decide
        self.requests: list[Access] = []

    def allows(self, access: Access) -> Any:
        self.requests.append(access)
        return self.decide(access)


def find_allowed(**fields: Any) -> set[tuple[str, str]]:
    isolation = aj.TenantIsolation()
    requests = [Access(action=action, resource=resource, **fields) for action, resource in OPERATIONS]
    return {(access.action, access.resource) for access in requests if isolation.allows(access)}


def fail(_access: Access) -> bool:
    raise LookupError


def test_tenant_may_use_only_its_own_runs_batches_and_schedules() -> None:
    own = {(action, resource) for action, resource in OPERATIONS if resource in ("run", "batch", "schedule")}
    assert find_allowed(caller="acme", tenant="acme") == own
    for tenant in ("other", "", None):
        assert find_allowed(caller="acme", tenant=tenant) == set()
    assert find_allowed(caller="", tenant="") == set()


def test_operator_may_do_anything() -> None:
    assert find_allowed(caller=None, tenant="acme") == find_allowed(caller=None) == OPERATIONS


def test_anonymous_request_may_only_dispatch_and_read_by_id_without_a_tenant() -> None:
    assert find_allowed(caller=None, is_anonymous=True) == {("enqueue", "run")}
    assert find_allowed(caller=None, is_anonymous=True, run=RUN) == {("enqueue", "run"), ("read", "run")}
    assert find_allowed(caller=None, is_anonymous=True, run=RUN, tenant="acme") == set()


@pytest.mark.parametrize("policy", [aj.TenantIsolation, object(), fail])
def test_policy_must_be_an_instance_with_an_allows_method(policy: Any) -> None:
    with pytest.raises(aj.InvalidOption, match="policy="):
        Guard(policy)


async def test_default_rule_applies_only_to_a_caller_with_a_tenant() -> None:
    guard = Guard(None)
    with aj.tenant("other"):
        await guard.enqueue(ENVELOPE)
        await guard.limit("tenant=other")
        with pytest.raises(PolicyDenied):
            await guard.limit("tenant=acme")
        assert (await guard.may_discover(RUN), await guard.find_scope("run")) == (False, "other")
    await guard.require_on("delete", RUN)
    assert (await guard.may_discover(RUN), await guard.find_scope("run")) == (True, None)
    assert (guard.is_enabled, Guard(Policy()).is_enabled) == (False, True)


async def test_request_describes_the_operation_the_caller_and_the_target() -> None:
    policy = Policy()
    guard = Guard(policy)
    with aj.tenant("caller"):
        await guard.enqueue(ENVELOPE)
        await guard.enqueue(ENVELOPE, "schedule")
        await guard.require("pause", "queue", **TARGET)
        await guard.require_on("replay", RUN, ENVELOPE)
        await guard.require_on("delete", ENVELOPE, resource="schedule")
        await guard.may_read(ENVELOPE, "schedule")
    with request_tenant(None):
        await guard.may_list("batch", "acme")
    assert policy.requests == [
        Access(action="enqueue", caller="caller", envelope=ENVELOPE, **TARGET),
        Access(action="enqueue", resource="schedule", caller="caller", envelope=ENVELOPE, **TARGET),
        Access(action="pause", resource="queue", caller="caller", **TARGET),
        Access(action="replay", caller="caller", run=RUN, envelope=ENVELOPE, **TARGET),
        Access(action="delete", resource="schedule", caller="caller", **TARGET),
        Access(action="read", resource="schedule", caller="caller", **TARGET),
        Access(action="read", resource="batch", caller=None, is_anonymous=True, tenant="acme"),
    ]


@pytest.mark.parametrize(
    ("key", "target"),
    [
        ("tenant=acme", {"tenant": "acme"}),
        ("tenant", {"tenant": ""}),
        ("job=mail:send", {"job": "mail:send"}),
        ("queue=mail", {"queue": "mail"}),
        ("account=acme", {}),
    ],
)
async def test_change_of_a_limit_names_the_subject_of_its_key(key: str, target: dict[str, Any]) -> None:
    policy = Policy()
    await Guard(policy).limit(key)
    assert policy.requests == [Access(action="pause", resource="limit", caller=None, **target)]


@pytest.mark.parametrize(
    "decide",
    [lambda _access: False, lambda _access: 1, lambda _access: asyncio.sleep(0, "yes"), fail],
    ids=["false", "truthy", "truthy later", "error"],
)
async def test_anything_but_true_denies_access(decide: Callable[[Access], Any]) -> None:
    guard = Guard(Policy(decide))
    assert [await guard.may_read(RUN), await guard.may_list("run", "acme")] == [False, False]
    for check in (guard.enqueue(ENVELOPE), guard.require("pause", "queue"), guard.require_on("cancel", RUN)):
        with pytest.raises(PolicyDenied) as caught:
            await check
        assert type(caught.value) is PolicyDenied


@pytest.mark.parametrize(("seconds", "is_allowed"), [(4.75, True), (5, False)])
@pytest.mark.usefixtures("real_time_budgets")
async def test_slow_decision_denies_access(monkeypatch: pytest.MonkeyPatch, seconds: float, is_allowed: bool) -> None:
    def block(_access: Access) -> bool:
        clock.skip(seconds)
        return True

    async def wait(_access: Access) -> bool:
        await clock.sleep(seconds if is_allowed else 3600)
        return True

    clock = SettlingClock()
    clock.replace_real_time(monkeypatch, policy_module)
    assert await Guard(Policy(block)).may_read(RUN) is is_allowed
    deciding = asyncio.create_task(Guard(Policy(wait)).may_read(RUN))
    await clock.advance(seconds)
    assert deciding.result() is is_allowed


@pytest.mark.parametrize(("decide", "kind"), [(lambda _access: False, PolicyDenied), (fail, PolicyFailed)])
async def test_published_job_names_its_publisher_and_tells_a_failure_from_a_denial(
    decide: Callable[[Access], bool], kind: type[Exception]
) -> None:
    policy = Policy(decide)
    external_publisher.set(ExternalPublisher("billing"))
    with pytest.raises(PolicyDenied) as caught:
        await Guard(policy).enqueue(ENVELOPE)
    assert type(caught.value) is kind
    assert [(access.is_external, access.publisher) for access in policy.requests] == [(True, "billing")]


async def test_query_is_limited_to_the_tenant_only_if_the_policy_denies_it() -> None:
    denying = Policy(lambda _access: False)
    assert await Guard(denying).find_scope("batch") is None
    with aj.tenant("acme"):
        assert await Guard(denying).find_scope("batch", job="mail:send", queue="mail") == "acme"
        assert await Guard(Policy()).find_scope("batch") is None
        assert await Guard(Policy(fail)).find_scope("batch") is None
    assert denying.requests == [Access(action="read", resource="batch", caller="acme", job="mail:send", queue="mail")]


async def test_discovering_a_run_requires_both_listing_and_reading() -> None:
    assert await Guard(Policy(lambda access: access.tenant == "acme")).may_discover(RUN)
    assert not await Guard(Policy(lambda access: access.run is None)).may_discover(RUN)
    assert not await Guard(Policy(lambda access: access.run is not None)).may_discover(RUN)


async def test_denial_names_its_target_and_its_caller() -> None:
    async def describe(**target: str) -> str:
        with pytest.raises(PolicyDenied) as caught:
            await Guard(Policy(lambda _access: False)).require("pause", "queue", **target)
        return str(caught.value).partition(" action on ")[2]

    assert await describe() == "the 'queue' resource."
    with aj.tenant("acme"):
        assert await describe(job="mail:send", queue="mail") == "'mail:send'. The caller is tenant 'acme'."
    with request_tenant(None):
        assert (await describe(queue="mail")).startswith("'mail'. The request has no tenant.")
