"""Serve the agent's page. In examples/, run `python -m support_agent.web`, then open localhost:8000."""

import os
from collections.abc import AsyncIterator
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import uvicorn
from fastapi import Body, FastAPI, Header
from fastapi.staticfiles import StaticFiles
from sse_starlette import EventSourceResponse, JSONServerSentEvent

import actorjobs as aj
from actorjobs.integrations.fastapi import lifespan
from support_agent.agent import answer

runtime = aj.Runtime(jobs=[answer])
app = FastAPI(lifespan=lifespan(runtime, embed=True))  # In production, authorize each request.


@app.post("/questions")
async def ask(question: Annotated[str, Body(embed=True)]) -> str:
    return (await answer.dispatch(question)).id


@app.get("/answers/{run_id}")
async def read(run_id: str, last_event_id: Annotated[int, Header(ge=0)] = 0) -> EventSourceResponse:
    async def events() -> AsyncIterator[JSONServerSentEvent]:
        async for entry in runtime.runs.read_stream(run_id, after=last_event_id):
            yield JSONServerSentEvent(asdict(entry), id=str(entry.id))
        yield JSONServerSentEvent((await runtime.runs.get(run_id)).state, event="end")

    return EventSourceResponse(events())


@app.post("/approvals/{run_id}/{message}")
async def decide(run_id: str, message: str, approvals: dict[str, bool]) -> None:
    await runtime.runs.send(run_id, message, {"approvals": approvals})


app.mount("/", StaticFiles(directory=Path(__file__).with_name("static"), html=True))

if __name__ == "__main__":
    uvicorn.run(app, port=int(os.environ.get("PORT", "8000")))
