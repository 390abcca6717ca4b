"""A job cannot declare a result that would lose binary data, and the alternative keeps it."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Generic, NewType, TypeVar

import pytest
from pydantic import (
    AfterValidator,
    Base64Bytes,
    BaseModel,
    ConfigDict,
    PlainSerializer,
    StrictBytes,
    with_config,
)

import actorjobs as aj
from actorjobs.errors import PayloadInvalid
from actorjobs.testing.harness import JobHarness

T = TypeVar("T")
DATA = bytes(range(256))
BASE64 = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
ADVICE = r'ConfigDict\(ser_json_bytes="base64", val_json_bytes="base64"\)'


class Document(BaseModel):
    model_config = BASE64

    content: bytes
    signature: bytes = b""


@with_config(BASE64)
@dataclass
class Box(Generic[T]):
    item: T


def declare(result: Any) -> object:
    async def render() -> result:
        raise NotImplementedError

    return aj.job("render")(render)


@pytest.mark.parametrize(
    "result",
    [
        bytes,
        bytearray,
        bytes | None,
        list[bytes],
        dict[str, Sequence[bytes]],
        StrictBytes,
        Annotated[bytes, AfterValidator(bytes.strip)],
        NewType("Pdf", bytes),
    ],
)
def test_plain_bytes_result_is_rejected(result: Any) -> None:
    with pytest.raises(aj.InvalidOption, match=f"render.*got plain bytes.*{ADVICE}"):
        declare(result)


def test_plain_bytes_result_is_rejected_in_a_class_and_a_chunk() -> None:
    with pytest.raises(aj.InvalidOption, match="got plain bytes"):

        class Render(aj.Job[Document, bytes]):
            name = "render"

            async def perform(self, payload: Document, ctx: aj.JobContext) -> bytes:
                return DATA

    with pytest.raises(aj.InvalidOption, match="got plain bytes"):

        @aj.job("render", chunk=aj.Chunk(2))
        async def render(documents: list[Document]) -> list[bytes | Exception]:
            return [DATA]


@pytest.mark.parametrize(
    "result", [list[Document], Box[bytes], Base64Bytes | None, Annotated[list[bytes], PlainSerializer(repr)]]
)
def test_result_with_its_own_encoding_is_accepted(result: Any) -> None:
    declare(result)


def test_reference_can_describe_another_services_bytes_result() -> None:
    assert aj.JobRef("render", Document, bytes).name == "render"


def test_binary_payload_gets_the_same_advice() -> None:
    @aj.job("store")
    async def store(content: bytes) -> None: ...

    with pytest.raises(PayloadInvalid, match=f"payload.content is of type bytes.*{ADVICE}"):
        store.envelope(DATA)


@pytest.mark.parametrize("signature", [DATA[::-1], b"text"], ids=["binary", "text"])
async def test_advised_model_keeps_binary_data(sqlite_url: str, signature: bytes) -> None:
    received: list[Document] = []

    @aj.job("render")
    async def render() -> Document:
        return Document(content=DATA)

    @aj.job("archive")
    async def archive(document: Document) -> Document:
        received.append(document)
        return document

    async with JobHarness(render, archive, store=sqlite_url) as harness:
        run = await aj.chain(render.step(), archive.step(signature=signature)).dispatch()
        await harness.drain()
        assert [await run.result()] == received == [Document(content=DATA, signature=signature)]


def test_chain_refuses_to_read_base64_as_plain_bytes() -> None:
    class Upload(BaseModel):
        content: bytes

    @aj.job("render")
    async def render() -> Document:
        raise NotImplementedError

    @aj.job("upload")
    async def with_parameter(content: bytes) -> None: ...

    @aj.job("upload")
    async def with_model(upload: Upload) -> None: ...

    @aj.job("embed")
    async def embed(content: str) -> None: ...

    links: list[Any] = [with_parameter, with_model]
    for link in links:
        with pytest.raises(aj.InvalidOption, match="would read 'content' as utf8, but render writes it as base64"):
            aj.chain(render.step(), link.step())
    aj.chain(render.step(), with_parameter.step(content=b"its own"))
    aj.chain(render.step(), embed.step())
