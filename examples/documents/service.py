"""A multi-tenant document service on FastAPI and PostgreSQL.

Run these commands in `examples/`, with each server in its own terminal:
    export ACTORJOBS_STORE_URL='postgres://user:password@host/db?sslmode=require'
    actorjobs db upgrade
    uvicorn documents.service:app
    actorjobs worker documents.service:runtime
    curl localhost:8000/documents -H 'x-tenant: acme' --json '{"text": "To be or not"}'
"""

import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

from fastapi import Depends, FastAPI, HTTPException, Query
from fastapi.requests import HTTPConnection
from pydantic import BaseModel, Field
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import actorjobs as aj
from actorjobs.integrations.fastapi import Dependencies, TenantMiddleware, lifespan

dependencies = Dependencies()


class Base(DeclarativeBase): ...


class Document(Base):
    __tablename__ = "documents"

    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str] = mapped_column(default=aj.current_tenant)
    run_id: Mapped[str | None]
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


@aj.job("documents:index", max_size=4 * 1024 * 1024)
@aj.inject(dependencies)
async def index(ctx: aj.JobContext, document_id: int, text: str, session: AsyncSession = Depends(get_session)) -> None:
    document = await session.get_one(Document, document_id)
    document.words = len(text.split())
    ctx.log.info("Indexed %d words", document.words)
    await ctx.complete_in(session)


@aj.job("documents:report")
@aj.inject(dependencies)
async def report(ctx: aj.JobContext, session: AsyncSession = Depends(get_session)) -> int:
    return await session.scalar(select(func.sum(Document.words)).where(Document.tenant == ctx.tenant)) or 0


runtime = aj.Runtime(jobs=[index, report])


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
    """Store a document and its run in one transaction."""
    document = Document()
    session.add(document)
    await session.flush()
    document_id = document.id
    document.run_id = (await index.options(tx=session).dispatch(document_id, body.text)).id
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


@app.get("/documents/{document_id}")
async def show(document_id: int, session: AsyncSession = Depends(get_session)) -> dict[str, Any]:
    document = await session.get(Document, document_id)
    if document is None or document.tenant != aj.current_tenant() or document.run_id is None:
        raise HTTPException(404)
    try:
        log = [line.message for line in await runtime.runs.logs(document.run_id)]
    except aj.RunNotFound:  # Retention has deleted the run.
        log = []
    return {"words": document.words, "log": log}
