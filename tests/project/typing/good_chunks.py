"""Valid usage of chunks and the types that both checkers must infer. Never executed."""

from __future__ import annotations

from typing import assert_type

from pydantic import BaseModel

import actorjobs as aj


class Text(BaseModel):
    body: str


@aj.job("texts:insert", chunk=aj.Chunk(64))
async def insert(texts: list[Text]) -> None: ...


@aj.job("texts:measure", chunk=aj.Chunk(64))
async def measure(texts: list[Text], ctx: aj.JobContext[str]) -> list[int | Exception]:
    assert_type(ctx.chunk[0].app, str)
    return [len(text.body) for text in texts]


@aj.job("texts:embed", chunk=aj.Chunk(64), queue="models")
def embed(texts: list[Text]) -> list[list[float]]:
    return [[0.0] for _ in texts]


class Measure(aj.Job[Text, int]):
    name = "texts:measure"
    chunk = aj.Chunk(64)

    async def perform_chunk(self, texts: list[Text], ctx: aj.JobContext) -> list[int]:
        return [len(text.body) for text in texts]


async def dispatch(text: Text) -> None:
    assert_type(await insert.dispatch(text), aj.RunHandle[None])
    assert_type(await measure.dispatch(text), aj.RunHandle[int])
    assert_type(await embed.dispatch(text), aj.RunHandle[list[float]])
    assert_type(await Measure.dispatch(text), aj.RunHandle[int])
