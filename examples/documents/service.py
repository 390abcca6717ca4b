"""A multi-tenant document service on FastAPI and PostgreSQL.

Run these commands in `examples/`, with each server in its own terminal:
    export ACTORJOBS_STORE_URL='postgres://user:password@host/db?sslmode=require'
    actorjobs db upgrade
    uvicorn documents.vendor:app --port 8001
    uvicorn documents.service:app
    actorjobs worker documents.service:runtime
    curl localhost:8000/documents -H 'x-tenant: acme' --json '{"text": "To be or not"}'
"""

import os
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated, Any

import httpx
from fastapi import Depends, FastAPI, HTTPException, Query
from fastapi.requests import HTTPConnection
from pydantic import BaseModel, Field
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import actorjobs as aj
from actorjobs.integrations.fastapi import Dependencies, TenantMiddleware, lifespan

MAX_SIZE = 4 * 1024 * 1024

dependencies = Dependencies()


class Base(DeclarativeBase): ...


class Document(Base):
    __tablename__ = "documents"

    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str] = mapped_column(default=aj.current_tenant)
    run_id: Mapped[str] = mapped_column(default="")
    language: Mapped[str | None]
    words: Mapped[int | None]


class Subscription(Base):
    __tablename__ = "subscriptions"

    tenant: Mapped[str] = mapped_column(primary_key=True)
    hour: Mapped[int]


async def get_session() -> AsyncIterator[AsyncSession]:
    """Provide a session to an endpoint or a handler, and commit if it succeeds."""
    async with AsyncSession(runtime.store.engine) as session:
        yield session
        await session.commit()


async def get_vendor() -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(base_url=os.environ.get("VENDOR_URL", "http://localhost:8001")) as client:
        yield client


@aj.job("documents:detect", max_size=MAX_SIZE, limits=aj.Concurrency(4, key="vendor"))
@aj.inject(dependencies)
async def detect(text: str, vendor: httpx.AsyncClient = Depends(get_vendor)) -> str:
    response = await vendor.post("/language", content=text)
    if response.status_code == 429:  # All tenants share the quota, so every worker stops calling.
        raise aj.Snooze(response.headers["retry-after"], pause="vendor")
    if response.status_code == 422:
        raise aj.Fail("The vendor cannot read this document.")
    language: str = response.raise_for_status().json()
    return language


@aj.job("documents:index", max_size=MAX_SIZE)
@aj.inject(dependencies)
async def index(
    ctx: aj.JobContext, document_id: int, text: str, language: str, session: AsyncSession = Depends(get_session)
) -> None:
    document = await session.get_one(Document, document_id)
    document.language = language
    document.words = len(text.split())
    ctx.log.info("Indexed %d words", document.words)
    await ctx.complete_in(session)


@aj.job("documents:report")
@aj.inject(dependencies)
async def report(ctx: aj.JobContext, session: AsyncSession = Depends(get_session)) -> int:
    return await session.scalar(select(func.sum(Document.words)).where(Document.tenant == ctx.tenant)) or 0


runtime = aj.Runtime(jobs=[detect, index, report])


def get_tenant(request: HTTPConnection) -> str | None:
    if request.scope["path"] in (app.docs_url, app.redoc_url, app.openapi_url):
        return None
    # This example trusts a header. In production, use the authenticated user's tenant.
    tenant = request.headers.get("x-tenant", "")
    if not re.fullmatch("[a-z0-9-]{1,64}", tenant):
        raise HTTPException(400, "Expected an X-Tenant header of 1 to 64 lowercase letters, digits, or hyphens.")
    return tenant


@asynccontextmanager
async def create_tables(_app: FastAPI) -> AsyncGenerator[None]:
    async with runtime.store.engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield


app = FastAPI(lifespan=lifespan(runtime, create_tables))
app.add_middleware(TenantMiddleware, resolve=get_tenant)
dependencies.use_overrides(app)


class Upload(BaseModel):
    text: str = Field(max_length=1_000_000)


@app.post("/documents", status_code=202)
async def upload(body: Upload, session: AsyncSession = Depends(get_session)) -> dict[str, int]:
    """Store a document and its chain of runs in one transaction."""
    document = Document()
    session.add(document)
    await session.flush()
    document_id = document.id
    pipeline = aj.chain(detect.step(body.text), index.step(document_id, body.text))
    document.run_id = (await pipeline.dispatch(tx=session)).id
    await session.commit()  # FastAPI would run the provider's commit only after it has sent the response.
    return {"id": document_id}


@app.put("/report", status_code=204)
async def subscribe(hour: Annotated[int, Query(ge=0, le=23)], session: AsyncSession = Depends(get_session)) -> None:
    """Store the tenant's subscription and its schedule in one transaction."""
    tenant = aj.current_tenant()
    await session.merge(Subscription(tenant=tenant, hour=hour))
    schedule = aj.Schedule(f"report:{tenant}", job=report.options(tenant=tenant), cron=f"0 {hour} * * *")
    await runtime.schedules.put(schedule, tx=session)
    await session.commit()


async def get_document(document_id: int, session: AsyncSession = Depends(get_session)) -> Document:
    document = await session.get(Document, document_id)
    if document is None or document.tenant != aj.current_tenant():
        raise HTTPException(404)
    return document


@app.get("/documents/{document_id}")
async def show(document: Document = Depends(get_document)) -> dict[str, Any]:
    content: dict[str, Any] = {"language": document.language, "words": document.words}
    with suppress(aj.RunNotFound):  # Retention deletes old runs.
        link = await runtime.runs.current(document.run_id)
        log = [line.message for line in await runtime.runs.logs(link.id)]
        content |= {"stage": link.job, "state": link.state, "log": log}
    return content


@app.post("/documents/{document_id}/cancel", status_code=204)
async def cancel(document: Document = Depends(get_document)) -> None:
    """Stop whichever links of the document's chain have not finished."""
    with suppress(aj.RunNotFound):
        await runtime.runs.cancel(document.run_id)
