"""A plausible first guess either works, or gets an error that shows the right call."""

from __future__ import annotations

import enum
import inspect
from datetime import date
from uuid import uuid4

import pytest
from pydantic import BaseModel

import actorjobs as aj


class Color(enum.Enum):
    RED = enum.auto()


class Size(enum.IntEnum):
    SMALL = 1


class Invoice(BaseModel):
    customer: str


@aj.job("guesses:cycle", delay=60)
async def cycle(sid: int) -> None: ...


@aj.job("guesses:paint")
async def paint(colors: dict[Color, int], sizes: dict[Size, int]) -> None: ...


class Bill(aj.Job[Invoice, None]):
    name = "guesses:bill"

    async def perform(self, payload, ctx): ...


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        (lambda: aj.job("guess", debounce=15)(cycle.__wrapped__), r"delay=15 and unique=Unique\(by="),
        (lambda: aj.Unique(delay=15), r"delay=15 and unique=Unique\(by="),
        (lambda: aj.Unique(by=len), r"options\(unique=False\)"),
        (lambda: aj.Custom([1, 2]), r"Custom\(\*delays\)"),
        (lambda: aj.JobDefaults(priority=7), r"@job\('mail:welcome', priority=7\)"),
        (lambda: paint.envelope({Color.RED: 1}, {}), "keys of a JSON object are strings. Use a StrEnum or an IntEnum"),
    ],
)
def test_declaration_shows_the_right_call(guess, advice) -> None:
    with pytest.raises((aj.ActorJobsError, TypeError), match=advice):
        guess()


def test_int_enum_is_a_valid_key() -> None:
    assert paint.envelope({}, {Size.SMALL: 2}).payload["sizes"] == {"1": 2}


async def test_operation_shows_the_right_call(make_runtime) -> None:
    async with make_runtime(cycle).client() as runtime:
        run = await cycle.dispatch(5)
        for guess, advice in (
            (lambda: runtime.dispatch("guesses:cycle", 5), r"runtime.envelope\(name, payload\)"),
            (lambda: run.cancel(tx=None), r"runtime.runs.cancel\(run.id, tx=session\)"),
            (lambda: runtime.batch("import", tx=None), "dispatch a job that fills the batch"),
            (lambda: runtime.runs.reschedule(run.id, delay=5), r"reschedule\(run_id, datetime.now"),
            (lambda: runtime.runs.reschedule_many(job=cycle, delay=5), "pass run_at="),
            (lambda: runtime.runs.cancel_many(payload={"paid": True}), "payload={'paid': 'true'}"),
        ):
            with pytest.raises((aj.InvalidOption, TypeError), match=advice):
                await guess()
    assert inspect.iscoroutinefunction(run.cancel)


async def test_filter_takes_jobs_and_ids(make_runtime) -> None:
    customer = uuid4()
    async with make_runtime(cycle, Bill).client() as runtime:
        await runtime.dispatch_many(
            [cycle.envelope(5), cycle.envelope(6), Bill.envelope(Invoice(customer=str(customer)))]
        )
        for job in (Bill, aj.JobRef("guesses:bill", Invoice, None)):
            assert len(await runtime.runs.list(job=[job, "other"], payload={"customer": customer})) == 1
        assert (await runtime.runs.cancel_many(job=cycle, payload={"sid": 5})).done == 1


@pytest.mark.long
def test_sqlmodel_row_gets_the_advice_for_orm_objects() -> None:
    from sqlmodel import Field, Session, SQLModel, create_engine

    class Plan(SQLModel, table=True):
        id: int | None = Field(None, primary_key=True)
        starts: date | None = None

    @aj.job("guesses:row")
    async def start(plan: Plan) -> None: ...

    engine = create_engine("sqlite://")
    Plan.__table__.create(engine)
    with Session(engine) as session:
        committed = Plan()
        session.add(committed)
        session.commit()
        for row in (committed, Plan(id=2, starts=date(2030, 1, 1))):
            with pytest.raises(aj.PayloadInvalid, match="Pass its ID instead"):
                start.envelope(row)
    engine.dispose()
    assert start.envelope(Plan(id=3)).payload == {"id": 3, "starts": None}
