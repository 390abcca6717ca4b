"""Checkpoints and progress reports inside the application's transactions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Generator
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import Depends
from sqlalchemy import create_engine, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import actorjobs as aj
from actorjobs.integrations.fastapi import Dependencies
from tests.features.durable.effects import ONCE, current_runtime, done, run_to_completion

pytestmark = pytest.mark.usefixtures("handler_does_io")
inject = aj.inject(Dependencies())


class Base(DeclarativeBase):
    pass


class Page(Base):
    __tablename__ = "imported_pages"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


async def get_session() -> AsyncGenerator[AsyncSession]:
    async with AsyncSession(current_runtime().store.engine) as session:
        yield session


async def get_repository(session: AsyncSession = Depends(get_session)) -> Any:
    return SimpleNamespace(session=session)


def get_connection() -> Generator[Any]:
    engine = create_engine("sqlite://", connect_args={"check_same_thread": False})
    try:
        with engine.connect() as connection:
            yield connection
    finally:
        engine.dispose()


async def import_pages(ctx: aj.JobContext, session: AsyncSession) -> None:
    await (await session.connection()).run_sync(Base.metadata.create_all)
    await session.commit()
    for statement in (insert(Page).values(number=1), text("/* Reset. */ delete from imported_pages")):
        await session.execute(statement)
        with pytest.raises(aj.InvalidOption):
            await ctx.checkpoint(page=0)
        await session.commit()
    await session.execute(select(Page))
    await ctx.checkpoint(page=1)
    done.append("saved")
    session.add(Page(number=2))
    await ctx.checkpoint(page=2)


@inject
async def injected(ctx: aj.JobContext, session: AsyncSession = Depends(get_session)) -> None:
    await import_pages(ctx, session)


async def in_step(ctx: aj.DurableContext) -> None:
    await ctx.step("import", injected, ctx)


async def opened_by_hand(ctx: aj.JobContext) -> None:
    async with AsyncSession(current_runtime().store.engine) as session:
        await import_pages(ctx, session)


@inject
async def nested(ctx: aj.JobContext, repository: Any = Depends(get_repository)) -> None:
    await ctx.checkpoint(page=1)
    done.append("saved")
    await asyncio.to_thread(repository.session.add, Page(number=2))
    await ctx.checkpoint(page=2)


@inject
def in_thread(ctx: aj.JobContext, connection: Any = Depends(get_connection)) -> None:
    Base.metadata.create_all(connection)
    connection.execute(insert(Page).values(number=1))
    connection.commit()
    ctx.checkpoint_sync(page=1)
    done.append("saved")
    connection.execute(insert(Page).values(number=2))
    ctx.checkpoint_sync(page=2)


async def without_session(ctx: aj.JobContext) -> None:
    async with current_runtime().store.engine.connect() as connection:
        await connection.run_sync(Base.metadata.create_all)
        await connection.execute(insert(Page).values(number=1))
        await connection.commit()
        await connection.execute(select(Page))
        await ctx.checkpoint(page=1)
        done.append("saved")
        await connection.execute(insert(Page), [{"number": 2}, {"number": 3}])
        await ctx.checkpoint(page=2)


async def in_subtask(ctx: aj.JobContext) -> None:
    barrier = asyncio.Barrier(2)

    async def write() -> None:
        session.add(Page(number=1))
        await barrier.wait()
        await barrier.wait()

    async with AsyncSession() as session:
        task = asyncio.create_task(write())
        await barrier.wait()
        await ctx.checkpoint(page=1)  # The task may still commit.
        done.append("saved")
        await asyncio.gather(task, barrier.wait())
        await ctx.checkpoint(page=2)


@pytest.mark.slow_variants
@pytest.mark.parametrize("handler", [injected, in_step, opened_by_hand, nested, in_thread, without_session, in_subtask])
async def test_checkpoint_requires_a_commit(every_url: str, handler: Any) -> None:
    finished = await run_to_completion(every_url, handler)
    assert "Commit first" in finished.error.message
    assert (finished.run.state, done) == ("dead_lettered", ["saved"])


@aj.job("checkpoints:isolated", isolation="process")
def isolated(ctx: aj.JobContext) -> None:
    with Session() as session:
        session.add(Page(number=1))
        ctx.checkpoint_sync(page=1)


@pytest.mark.slow
async def test_checkpoint_requires_a_commit_in_a_child_process(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[isolated]):
        with pytest.raises(aj.RunFailed, match="Commit first"):
            await (await isolated.dispatch()).result()


async def test_session_of_another_thread_does_not_prevent_a_checkpoint(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        with Session() as session:
            await asyncio.to_thread(session.add, Page(number=1))
            await ctx.checkpoint(page=0)

    assert (await run_to_completion(sqlite_url, handler)).run.state == "succeeded"


async def test_conflict_with_a_progress_report_names_its_cause(postgres_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async with current_runtime().store.engine.execution_options(isolation_level="REPEATABLE READ").begin() as tx:
            await tx.execute(text("SELECT count(*) FROM actorjobs_runs"))
            await ctx.progress(0.5)
            await ctx.complete_in(tx)

    assert "ctx.progress()" in (await run_to_completion(postgres_url, handler, retry=ONCE)).error.message
