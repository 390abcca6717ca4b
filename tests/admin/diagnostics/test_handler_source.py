"""Tests for reading the source code of handlers, through the types that are inferred from it."""

from __future__ import annotations

import inspect
from typing import Any
from unittest.mock import Mock

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._admin.diagnostics.step_types import StepTypes
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._model.durable import StepKind, StepRecord, StepState


class Lazy:
    def __getattribute__(self, name: str) -> Any:
        raise AssertionError("A lazy object was evaluated.")


def find_types(job: Any, step: str) -> list[Any]:
    record = StepRecord(name=step, kind=StepKind.STEP, state=StepState.DONE)
    return [codec.annotation for codec in StepTypes(get_definition(job)).find_codecs(record)]


class Period(BaseModel):
    year: int


class Report(aj.DurableJob[Period, None]):
    name = "source:class"

    async def perform(self, payload: Period, ctx: aj.DurableContext) -> None:
        await self.prepare(ctx)

    async def prepare(self, ctx: aj.DurableContext) -> None:
        await ctx.step("count", self.count)

    def count(self) -> int: ...


def test_methods_of_a_job_class_are_resolved() -> None:
    assert find_types(Report, "count") == [int]


def test_nested_handler_with_a_closure_a_lazy_object_and_unindented_text() -> None:
    settings = Lazy()

    def send(text: str, host: str) -> bool: ...

    @aj.job("source:nested")
    async def nested(ctx: aj.DurableContext) -> None:
        text = """
Unindented"""
        await ctx.step("send", send, text, settings.host)

    assert find_types(nested, "send") == [bool]


def test_types_are_unknown_without_source_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inspect, "getsource", Mock(side_effect=OSError))
    assert find_types(Report, "count") == []
