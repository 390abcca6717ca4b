"""Tests for the rules of a scope, without a dashboard."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from actorjobs.web._auth.scope import Scope


@pytest.mark.parametrize(
    ("dimensions", "paths", "queues", "tenant"),
    [
        ({}, ["/runs/7", "/queues", "/audit"], ["a", "b"], None),
        ({"queues": ["a"]}, ["/runs/7", "/queues"], ["a"], None),
        ({"queues": ["a"], "jobs": []}, ["/runs/7"], [], None),
        ({"tenants": [7]}, ["/runs/7"], [], "7"),
        ({"tenants": ["x", "y"]}, ["/runs/7"], [], None),
    ],
)
def test_scope_allows_only_what_can_be_filtered(
    dimensions: dict[str, Any], paths: list[str], queues: list[str], tenant: str | None
) -> None:
    scope = Scope.of(**dimensions)
    assert list(filter(scope.allows_path, ["/runs/7", "/queues", "/audit"])) == paths
    assert list(filter(scope.has_queue, ["a", "b"])) == queues
    assert scope.tenant == tenant
    assert scope.is_unrestricted == (not dimensions)


@pytest.mark.parametrize(("dimension", "criterion"), [("queues", "queue"), ("tenants", "tenant")])
def test_search_is_narrowed_to_the_scope(dimension: str, criterion: str) -> None:
    scope = Scope.of(**{dimension: ["b", "a"]})
    assert scope.restrict(state="queued") == {"state": "queued", criterion: ("a", "b")}
    assert scope.restrict(**{criterion: "a"}) == {criterion: "a"}
    with pytest.raises(aj.PolicyDenied, match=f"limited to {dimension} a, b"):
        scope.restrict(**{criterion: ["a", "c"]})


@pytest.mark.parametrize("outside", [{"queue": "x"}, {"job": "x"}, {"tenant": None}, {"default_queue": "x"}])
def test_dispatch_must_be_within_every_restriction(outside: dict[str, Any]) -> None:
    def check(default_queue: str = "q", **fields: Any) -> None:
        envelope = aj.Envelope(**{"queue": "q", "job": "j", "tenant": "t", **fields})
        Scope.of(queues=["q"], jobs=["j"], tenants=["t"]).check_dispatch(envelope, default_queue)

    check()
    with pytest.raises(aj.PolicyDenied, match="limited to queue q and job j and tenant t"):
        check(**outside)
