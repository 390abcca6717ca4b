"""The unset fields of long lists, which are read by columns."""

from __future__ import annotations

import cProfile
import json
import random
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, RootModel

from actorjobs._codec import encode, fields_set
from actorjobs._codec.fields_set import record_unset, restore_unset


class Leaf(BaseModel):
    size: int = 0
    name: str = ""


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")

    size: int = 0


class Item(BaseModel):
    tags: list[str] = []
    leaf: Leaf = Leaf()
    maybe: Leaf | None = None
    leaves: list[Leaf] = []
    grid: list[list[Leaf]] = []
    pair: tuple[Leaf, ...] = ()
    by_name: dict[str, Leaf] = {}
    root: RootModel[Leaf] = RootModel[Leaf](Leaf())
    open: Open = Open()


def make_item(rng: random.Random) -> Item:
    def choose(**fields: Any) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if rng.random() < 0.6}

    def leaf() -> Leaf:
        return Leaf(**choose(size=0, name=""))

    def leaves() -> list[Leaf]:
        return [leaf() for _ in range(rng.randrange(3))]

    return Item(
        **choose(tags=["a"], leaf=leaf(), maybe=leaf(), leaves=leaves(), grid=[leaves(), leaves()], pair=leaves()),
        **choose(by_name={rng.choice("ab"): leaf()}, root=RootModel[Leaf](leaf())),
        open=Open(**choose(size=0), extra=leaf()),  # type: ignore[call-arg]
    )


@pytest.mark.parametrize("seed", range(5))
def test_columns_give_the_same_bitmap_as_items(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    items = [make_item(rng) for _ in range(20)]
    text = encode(items)
    written = json.loads(text)
    bitmap = record_unset(items, written, text)
    assert bitmap is not None
    received = [Item.model_validate(item) for item in written]
    restore_unset(received, bitmap, written)
    for sent, copy in zip(items, received, strict=True):
        assert copy.model_dump(exclude_unset=True, exclude={"open"}) == sent.model_dump(
            exclude_unset=True, exclude={"open"}
        )
    monkeypatch.setattr(fields_set, "_MIN_COLUMN_LENGTH", 1000)
    assert record_unset(items, written, text) == bitmap


def test_nested_models_take_few_calls_each() -> None:
    class Line(BaseModel):
        leaf: Leaf
        tags: list[str]

    lines = [Line(leaf=Leaf(size=1), tags=["a"]) for _ in range(500)]
    text = encode(lines)
    written = json.loads(text)
    with cProfile.Profile() as profile:
        assert record_unset(lines, written, text) is not None
    # A built-in function has a name instead of code. Python 3.14 lists it even with `builtins=False`.
    python_calls = [entry.callcount for entry in profile.getstats() if not isinstance(entry.code, str)]
    assert sum(python_calls) < 4 * len(lines)
