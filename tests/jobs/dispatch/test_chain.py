"""`chain()` rejects a link that would ignore a result that fits its optional parameter."""

import typing
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, datetime
from typing import Annotated, Any, Literal, Optional
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, PositiveInt, RootModel, create_model
from pydantic.json_schema import SkipJsonSchema
from typing_extensions import TypeAliasType, TypedDict

import actorjobs as aj
from actorjobs.testing import InlineDispatcher
from actorjobs.testing.harness import JobHarness


class Customer(BaseModel):
    id: int


class Commented(BaseModel):
    note: str


@dataclass
class Selection:
    target: "Selection | None"


class Named(TypedDict):
    note: str


Ids = TypeAliasType("Ids", list[int])
declare: Any = aj.job


def build_source(result: Any, value: object = None) -> Any:
    async def find() -> result:
        return value

    return declare("find")(find)


def build_function(annotation: Any, default: object = None) -> Any:
    async def remind(note: str = "none", target: annotation = default) -> Any:
        return [note, target]

    return declare("remind")(remind)


def build_model(annotation: Any, default: object = None) -> Any:
    model = create_model("Reminder", note=(str, "none"), target=(annotation, default))

    async def remind(payload: model) -> Any:  # type: ignore[valid-type]
        return list(dict(payload).values())

    return declare("remind")(remind)


async def perform(source: Any, link: Any, **arguments: object) -> object:
    with InlineDispatcher(jobs=[source, link]):
        run = await aj.chain(source.step(), link.step(**arguments)).dispatch()
        return await run.result()


every_link = pytest.mark.parametrize("build_link", [build_function, build_model])


@every_link
@pytest.mark.parametrize(
    ("result", "parameter"),
    [
        (list[int], list[int] | None),
        (list[int], Optional[typing.List[int]]),  # noqa: UP006, UP045
        (list[int], Annotated[list[int] | None, Field(max_length=9)]),
        (list[int], list[PositiveInt] | None),
        (Annotated[list[int], Field(min_length=1)], Ids | None),
        (list[int] | None, list[int] | None),
        (int | str, str | int | None),
        (Literal["a", "b"], Literal["b", "a"] | None),
        (dict[str, int], dict[str, int] | None),
        (Customer, Customer | None),
        (RootModel[list[int]], RootModel[list[int]] | None),
        (list[Commented], list[Commented] | None),
        (Named | int, Named | int | None),
        (list[int], Sequence[int] | None),
        (set[int], tuple[float, ...] | None),
        (list[Any], list[int] | None),
        (int, Any),
        (UUID, str | None),
        (date, datetime | None),
        (int | str, int | None),
        (dict[str, int], Customer | None),
    ],
)
def test_link_that_would_ignore_its_input_is_rejected(build_link: Any, result: Any, parameter: Any) -> None:
    expected = r"remind would ignore the result of find, because 'target' .* remove the default.* step\(target=None\)"
    with pytest.raises(aj.InvalidOption, match=expected):
        aj.chain(build_source(result).step(), build_link(parameter).step())


async def test_dictionary_that_may_name_parameters_must_declare_its_keys() -> None:
    link = build_function(dict[str, Any] | None)
    with pytest.raises(aj.InvalidOption, match="If its keys name the link's parameters, declare the result as a Typed"):
        aj.chain(build_source(dict[str, Any]).step(), link.step())
    assert await perform(build_source(Named, {"note": "late"}), link) == ["late", None]


@every_link
@pytest.mark.parametrize(
    ("result", "value", "parameter", "default", "received"),
    [
        (int, 7, int, 30, ["none", 30]),
        (list[str], ["a"], list[int] | None, None, ["none", None]),
        (None, None, int | None, 30, ["none", 30]),
        (Any, None, Any | None, None, ["none", None]),
        (Any, "sent", list[int] | None, None, ["none", None]),
        (Any, "sent", date | None, None, ["none", None]),
        (UUID, UUID(int=1), date | None, None, ["none", None]),
        (None, None, SkipJsonSchema[int | None], None, ["none", None]),
        (Any, [2], list[int], [1], ["none", [1]]),
        (Any, {"target": {"a": 2}}, dict[str, int] | None, None, ["none", {"a": 2}]),
        (str, "sent", str, "", ["none", ""]),
        (Customer, Customer(id=2), Commented | None, None, ["none", None]),
        (Commented, Commented(note="late"), Commented | None, None, ["late", None]),
        (Named, {"note": "late"}, Named | None, None, ["late", None]),
        (Selection, Selection(Selection(None)), Selection | None, None, ["none", {"target": None}]),
    ],
)
async def test_other_links_are_accepted(
    build_link: Any, result: Any, value: object, parameter: Any, default: object, received: object
) -> None:
    assert await perform(build_source(result, value), build_link(parameter, default)) == received


@pytest.mark.parametrize(
    ("result", "value", "stored"),
    [(list[int], [2, 5], [2, 5]), (Customer, Customer(id=2), {"id": 2}), (dict[str, int], {"a": 2}, {"a": 2})],
)
async def test_both_fixes_in_the_error_work(result: Any, value: object, stored: object) -> None:
    async def remind(target: result | None) -> Any:
        return ["none", target]

    source = build_source(result, value)
    for required in (declare("remind")(remind), build_model(result | None, ...)):
        assert await perform(source, required) == ["none", stored]
    for optional in (build_function(result | None), build_model(result | None)):
        assert await perform(source, optional, target=None) == ["none", None]


@every_link
@pytest.mark.parametrize(("kind", "default"), [(list[int], []), (tuple[int, ...], ())])
def test_empty_default_must_not_hide_a_result(build_link: Any, kind: Any, default: object) -> None:
    with pytest.raises(aj.InvalidOption, match="would ignore the result of find"):
        aj.chain(build_source(list[int]).step(), build_link(kind, default).step())


@pytest.mark.parametrize("value", [[2, 5], []])
async def test_untyped_result_is_checked_when_it_arrives(every_url: str, value: list[int]) -> None:
    source = build_source(Any, value)
    link = build_function(Sequence[int] | None)
    async with JobHarness(source, link, store=every_url) as harness:
        refused = await aj.chain(source.step(), link.step()).dispatch()
        explicit = await aj.chain(source.step(), link.step(target=None)).dispatch()
        await harness.drain()
        run = await refused.run()
        assert (run.state, run.attempt) == ("dead_lettered", 0)
        assert "step(target=...)" in (run.reason or "")
        replay = await harness.runtime.runs.replay(run.id, payload={"target": value})
        await harness.drain()
        assert (await harness.runtime.runs.get(replay.id)).result == ["none", value]
        assert await explicit.result() == ["none", None]


async def test_inline_dispatcher_does_not_drop_an_untyped_result() -> None:
    with pytest.raises(aj.InvalidOption, match="would ignore the result"):
        await perform(build_source(Any, [2, 5]), build_function(list[int] | None))


async def test_untyped_result_with_the_format_of_a_parameter_is_not_dropped() -> None:
    with pytest.raises(aj.InvalidOption, match="would ignore the result"):
        await perform(build_source(Any, date(2027, 1, 5)), build_function(date | None))
