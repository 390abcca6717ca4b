"""Rank text files by meaning, using their first 128 tokens: python semantic_search.py DIRECTORY QUERY"""

import asyncio
import sys
from pathlib import Path

import numpy as np
from huggingface_hub import hf_hub_download
from onnxruntime import InferenceSession
from pydantic import BaseModel
from tokenizers import Tokenizer

import actorjobs as aj


class Text(BaseModel):
    text: str


class Embedder(aj.Actor):
    start_timeout = 600  # The first start downloads the model.

    async def on_start(self) -> None:
        self.tokenizer = Tokenizer.from_file(hf_hub_download("Xenova/all-MiniLM-L6-v2", "tokenizer.json")).compile()
        self.model = InferenceSession(hf_hub_download("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx"))


@aj.job("texts:embed", chunk=aj.Chunk(64, wait=0.02))
def embed(texts: list[Text], ctx: aj.JobContext) -> list[list[float]]:
    actor = ctx.actor(Embedder)
    ids = np.array([actor.tokenizer.encode(item.text).ids for item in texts], dtype=np.int64)
    ids = ids[:, ids.any(axis=0)]  # Pad only to the longest text.
    [states] = actor.model.run(None, {"input_ids": ids, "attention_mask": np.sign(ids), "token_type_ids": 0 * ids})
    return [(vector / np.linalg.norm(vector)).tolist() for vector in states.sum(axis=1, where=ids[..., None] > 0)]


async def search(paths: list[Path], query: str) -> None:
    texts = [query, *(path.read_text("utf-8", "replace")[:2000] for path in paths)]
    queue = aj.Queue(1, actor=Embedder, isolation=aj.Process(start_method="spawn"))  # ONNX Runtime can't be forked.
    async with aj.Runtime(jobs=[embed], queues={"default": queue}):
        vectors = np.array([await run.result() for run in [await embed.dispatch(Text(text=text)) for text in texts]])
    for score, path in sorted(zip(vectors[1:] @ vectors[0], paths, strict=True), reverse=True)[:5]:
        print(f"{score:.2f} {path}")


if __name__ == "__main__":
    if len(sys.argv) != 3 or not (files := [*Path(sys.argv[1]).rglob("*.txt"), *Path(sys.argv[1]).rglob("*.md")]):
        sys.exit("Expected two arguments: a directory that contains .txt or .md files, and a query.")
    asyncio.run(search(files, sys.argv[2]))
