"""Depths, deadlocks, and their descriptions."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from actorjobs._model.wait_graph import CONCURRENCY_LIMIT, HandlerWait, WaitGraph, WaitingHandler

NOW = datetime(2030, 1, 1, tzinfo=UTC)


def build(edges: str, **start_depths: int) -> WaitGraph:
    """Build a graph in which `a=b` is a handler's wait, and `a-b` any other need."""
    graph = WaitGraph(NOW)
    for edge in edges.split():
        source, target = edge.replace("=", "-").split("-")
        graph.labels |= {source: source, target: target}
        if "=" in edge:
            wait = HandlerWait(source, 1, start_depths.get(source, 0), target)
            graph.add_wait(wait, WaitingHandler("default", "worker", NOW))
        else:
            graph.add_need(source, target)
    return graph


@pytest.mark.parametrize(
    ("edges", "depths"),
    [
        ("a=b b=c", {"a": 0, "b": 1, "c": 2}),
        ("b=c a=b", {"a": 0, "b": 1, "c": 2}),
        ("a=last last-middle middle-first", {"last": 1, "middle": 1, "first": 1}),
        ("a=shared a=b b=shared", {"b": 1, "shared": 2}),
        ("a=b b=a b=c", {"a": 0, "b": 1, "c": 2}),
        ("a=a", {"a": 0}),
    ],
)
def test_depth_counts_the_handlers_in_the_longest_line(edges: str, depths: dict[str, int]) -> None:
    graph = build(edges)
    assert {node: graph.depths[node] for node in depths} == depths


def test_handler_keeps_its_depth_after_its_parent_has_stopped_waiting() -> None:
    assert build("orphan=child", orphan=2).depths["child"] == 3


def test_line_may_be_longer_than_the_recursion_limit() -> None:
    graph = build(" ".join(f"{number}={number + 1}" for number in range(3000)))
    assert (graph.depths["3000"], graph.deadlocked) == (3000, [])
    assert graph.describe("0").count("waits for") == 9


@pytest.mark.parametrize(
    ("edges", "deadlocked", "cycles"),
    [
        ("a=b b=c", [], []),
        ("a=a", ["a"], ["a"]),
        ("a=b b=c c=b", ["a", "b", "c"], ["b"]),
        ("a=b b=a b=free", [], []),
        ("a=child child-limit limit-a b=other other-limit x=y y=x", ["a", "b", "x", "y"], ["a", "x"]),
        ("a=child child-limit limit-a limit-b b=free", [], []),
    ],
)
def test_handler_is_deadlocked_if_nothing_that_it_needs_can_move(
    edges: str, deadlocked: list[str], cycles: list[str]
) -> None:
    graph = build(edges)
    assert (graph.deadlocked, list(graph.find_cycles())) == (deadlocked, cycles)


def test_description_follows_the_needs() -> None:
    graph = build("a=b b-limit limit-a c=d")
    graph.labels["limit"] = CONCURRENCY_LIMIT
    graph.states["d"] = "queued"
    assert graph.describe("a") == (
        "The handler of a is deadlocked: it waits for b, which waits for a Concurrency limit, which is held by a."
    )
    assert graph.describe("c") == "The handler of c waits for d, which is queued."
    assert graph.describe("c", hidden={"d"}) == (
        "The handler of c waits for work that you do not have permission to view."
    )
