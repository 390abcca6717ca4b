"""Tests for the static checks of durable handlers.

In each sample, a line that ends in `# !TEXT` must be reported with TEXT in the message.
No other line may be reported.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from textwrap import dedent, indent

import pytest

import actorjobs as aj
from actorjobs._jobs.durable.analysis.lint import Findings, Violation, lint
from actorjobs._runtime.runtime import get_definitions

HEADER = """\
import asyncio, contextlib, functools
from asyncio import gather as together
import anyio
from pydantic import BaseModel
import actorjobs as aj
from linted import helpers

class Order(BaseModel): ...
class Declined(Exception): ...
async def work(*args): ...
"""
HELPERS = """\
async def charge(order, context):
    return await context.step("charge", print)

async def retry(ctx):
    await ctx.sleep("pause", 1)
    await retry(ctx)
"""

Lint = Callable[[str], Findings]


@pytest.fixture
def run_lint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lint]:
    """Return a function that imports a module and lints its job `handler`."""

    def run(code: str) -> Findings:
        (tmp_path / "linted").mkdir()
        for name, text in {"__init__": "", "helpers": HELPERS, "jobs": code}.items():
            (tmp_path / "linted" / f"{name}.py").write_text(text, encoding="utf-8")
        monkeypatch.syspath_prepend(tmp_path)  # pyright: ignore[reportUnknownMemberType]
        runtime = aj.Runtime(jobs=[import_module("linted.jobs").handler])
        return lint(get_definitions(runtime)[name] for name in runtime.job_names)

    yield run
    for name in ("linted", "linted.helpers", "linted.jobs"):
        sys.modules.pop(name, None)


def as_handler(body: str) -> str:
    signature = '@aj.job("job")\nasync def handler(ctx: aj.DurableContext, items: list[int]) -> None:'
    return signature + indent(dedent(body), "    ")


BODIES = {
    "constant names in loops": """
        for item in items:
            await ctx.step("mail", work, item)  # !f"mail {item.id}"
            await ctx.options(timeout=1).step("slow", work)  # !'slow'
            await ctx.dispatch("child", handler, [])  # !'child'
            ctx.now_sync("time")  # !'time'
        while not await ctx.step("poll", work):  # !'poll'
            await ctx.sleep("pause", 1)
        while True:
            if await ctx.step("ready", work):  # !'ready'
                break
        [await ctx.step("each", work, item) for item in items]  # !'each'
        await ctx.gather(*(ctx.step("branch", work, item) for item in items))  # !'branch'
        await ctx.gather(*(ctx.sleep("nap", item) for item in items))  # !every branch
        for _ in range(3):
            try:
                await ctx.step("again", work)  # !'again'
                break
            except aj.StepFailed:
                await ctx.sleep("backoff", 1)
    """,
    "legal loops": """
        for item in await ctx.step("list", work):
            await ctx.step(f"mail {item}", work)
            await ctx.sleep("pause", 1)
            await ctx.wait_for("reply")
            await ctx.wait_any("first", "yes", "no")
            if item == 0:
                await ctx.step("only once", work)
        else:
            await ctx.step("afterwards", work)
        for item in items:
            await ctx.step("first only", work)
            break
        for item in items:
            if item != 7:
                continue
            await ctx.step("the chosen item", work)
        for item in items:
            try:
                await ctx.step("tried once", work)
            except aj.StepFailed:
                raise
            else:
                return
        [await ctx.sleep("in turn", item) for item in items]
        [item for item in await ctx.step("source", work)]
        for other in items:
            other.step("not a context", work)
    """,
    "loops that may end early": """
        for item in items:
            await ctx.step("both branches leave", work)
            if item:
                break
            else:
                with contextlib.nullcontext():
                    raise Declined
        for item in items:
            await ctx.step("the try statement leaves", work)
            try:
                await work()
            except Declined:
                break
            else:
                return
        for item in items:
            await ctx.step("a", work)  # !'a'
            try:
                return await work()
            except Declined:
                await ctx.step("in a handler", work)
        for item in items:
            item and await ctx.step("conditional", work)
            await ctx.step("b", work) or work()  # !'b'
            lambda: ctx.step("deferred", work)
            [await ctx.step("filtered", work) for other in items if other]
            with lock, contextlib.nullcontext():
                await ctx.step("locked", work)  # !'locked'
            for other in await ctx.step("c", work):  # !'c'
                pass
    """,
    "collections of operations": """
        await asyncio.wait([work(), ctx.step("a", work)])  # !ctx.gather(
        await asyncio.gather(*[ctx.dispatch(__name__, handler) for item in items])  # !ctx.gather(
        await asyncio.gather(ctx.step_sync("b", work), ctx.dispatch(*items), ctx.dispatch(job=handler))
        await asyncio.gather(ctx.dispatch(f"child {items}", handler))  # !ctx.gather(
        replaced = ctx.step("c", work)
        replaced = work()
        await asyncio.gather(replaced, items)
        async with ctx.branches():
            await asyncio.gather(ctx.step("d", work))
        await asyncio.shield(ctx.step("e", work))  # !ctx.gather(
        async with asyncio.timeout(5):
            async def later():
                await ctx.step("f", work)
    """,
    "scopes": """
        with ctx.scope(len(items)):
            for item in items:
                await ctx.step("outside", work)  # !'outside'
        for item in items:
            with ctx.scope(item):
                await ctx.step("covered", work)
                await helpers.charge(item, ctx)
                for part in items:
                    await ctx.step("inner", work)  # !'inner'
            with ctx.scope("same"):
                await ctx.step("constant scope", work)  # !'constant scope'
            with contextlib.ExitStack() as stack:
                stack.enter_context(ctx.scope(item))
                await ctx.step("on a stack", work)
    """,
    "nested functions": """
        async def ship(item):
            await ctx.step("ship", work, item)  # !'ship'
        async def scoped(item):
            with ctx.scope(item):
                await ctx.step("pack", work, item)
        async def guarded(item):
            if item:
                return
            await ctx.step("guarded", work)
        async def shadowed(ctx):
            for item in items:
                await ctx.step("another object", work)
        await ctx.gather(*(ship(item) for item in items), *(scoped(item) for item in items))
        for item in items:
            await guarded(item)
    """,
    "tasks and timeouts": """
        await asyncio.gather(ctx.step("a", work), work())  # !ctx.gather(
        await together(*(helpers.charge(item, ctx) for item in items if item))  # !together()
        asyncio.create_task(helpers.retry(ctx))  # !ctx.gather(
        steps = []
        steps.append(ctx.sleep("b", 1))
        await asyncio.gather(*steps)  # !ctx.gather(
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.step("c", work))  # !ctx.gather(
        async with anyio.create_task_group() as group:
            group.start_soon(ctx.step, "d", work)  # !ctx.gather(
            group.start_soon(helpers.charge, 1, ctx)  # !ctx.gather(
        await asyncio.wait_for(ctx.wait_for("e"), 5)  # !timeout=
        async with asyncio.timeout(5):  # !timeout=
            await ctx.step("f", work)
        with anyio.move_on_after(5):  # !timeout=
            await helpers.retry(ctx)
    """,
    "legal tasks and timeouts": """
        async def fetch():
            async with asyncio.timeout(5):
                await asyncio.gather(work(ctx), ctx.dispatch(handler, []), ctx.progress(1))
        value = await ctx.step("fetch", fetch)
        await asyncio.gather(work(value), work(await ctx.step("argument", work)))
        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            await ctx.step("in the handler's task", work)
        async with ctx.branches() as branches:
            async def call(name):
                return await branches.run(ctx.step(name, work))
            await asyncio.gather(call("a"), branches.run(ctx.step("b", work)))
    """,
    "except clauses": """
        try:
            result = await ctx.step("a", work, items, flag=True)
            with ctx.scope("inner"):
                annotated: int = await ctx.step("annotated", lambda: work(items[0]))
            await ctx.sleep("pause", 1)
        except Declined:  # !error.matches(Declined)
            pass
        except (ValueError, TimeoutError):  # !error.matches(ValueError, TimeoutError)
            pass
        except (KeyError, aj.StepFailed):
            pass
        except (aj.RunFailed, aj.RunCanceled):
            pass
        except asyncio.CancelledError:
            raise
        except aj.ActorJobsError:
            pass
        except Exception:
            pass
        try:
            await ctx.dispatch("b", handler, items)
        except aj.PayloadInvalid:
            pass
        except aj.DuplicateRun:  # !StepFailed
            pass
    """,
    "except clauses that can match": """
        try:
            await ctx.step("a", work, items[0])
        except IndexError:
            pass
        try:
            int(await ctx.step("b", work))
        except ValueError:
            pass
        try:
            first, second = await ctx.step("c", work)
        except ValueError:
            pass
        try:
            await ctx.dispatch(handler, items)
        except aj.DuplicateRun:
            pass
    """,
    "suppression": """
        for item in items:
            await ctx.step("a", work)  # actorjobs: ignore
            await ctx.step(
                "b", work
            )  # actorjobs: ignore
            await ctx.step("c", work)  # !'c'
    """,
}
MODULES = {
    "plain context": """
        async def helper(job_context):
            await job_context.sleep("pause", 1)  # !ctx: aj.DurableContext

        async def adaptive(ctx):
            if isinstance(ctx, aj.DurableContext):
                await ctx.sleep("pause", 1)

        @aj.job("job")
        async def handler(order: Order, ctx: aj.JobContext) -> None:
            await ctx.progress(0.5)
            ctx.step_sync("a", work)  # !step_sync()
            await ctx.options(timeout=1).step("b", work)  # !options()
            await helper(job_context=ctx)
            await adaptive(ctx)
    """,
    "job class": '''
        class handler(aj.DurableJob[Order, None]):
            name = "job"

            async def perform(self, order, context):
                """A string with
        an unindented line."""
                for item in range(2):
                    await self.ship(context, item)

            async def ship(self, ctx, item):
                await ctx.step("ship", work, item)  # !'ship'
    ''',
}
SAMPLES = {name: as_handler(body) for name, body in BODIES.items()} | {
    name: dedent(module) for name, module in MODULES.items()
}


KEY_BODIES = {
    "arguments": """
        await ctx.step("a", work, ctx.idempotency_key)  # !aj.current_context().idempotency_key
        await ctx.step("b", work, key=f"{ctx.idempotency_key}:b")  # !lambda: charge(
        await ctx.compensate("c", work, *[ctx.idempotency_key + ":refund"])  # !inside the step
        await ctx.options(timeout=1).step("d", work, **{"key": str(ctx.idempotency_key)})  # !inside the step
        ctx.step_sync("e", functools.partial(work, ctx.idempotency_key))  # !inside the step
        await ctx.step("f", lambda key=ctx.idempotency_key: work(key))  # !inside the step
        await ctx.step("g", work, {item: ctx.idempotency_key[:8] for item in items})  # !inside the step
        await ctx.step("h", work, aj.current_context().idempotency_key)  # !inside the step
        await ctx.step(*("i", work, ctx.idempotency_key))  # !inside the step
        await ctx.dispatch("j", handler, [ctx.idempotency_key])  # !child's handler
        await ctx.gather(*(ctx.step(f"k {item}", work, ctx.idempotency_key) for item in items))  # !inside the step
        await ctx.gather(*map(lambda name: ctx.step(name, work, ctx.idempotency_key), "lm"))  # !inside the step
        patient = ctx.options(timeout=60)
        await patient.step("n", work, ctx.idempotency_key)  # !inside the step
        await ctx.step("ignored", work, ctx.idempotency_key)  # actorjobs: ignore
        await ctx.step(f"named {ctx.idempotency_key}", work, ctx, ctx.run_id, items.idempotency_key)
        await items.step("not a context", work, ctx.idempotency_key)
    """,
    "variables": """
        key: str = ctx.idempotency_key
        derived, cents = key.upper(), 5
        await ctx.step("a", work, derived)  # !
        await ctx.step("b", work, cents)
        first, *rest = key.split("-")
        await ctx.step("c", work, rest)  # !
        print(named := key)
        text = "refund:"
        text += named
        await ctx.step("d", work, text)  # !
        headers, keys, order = {}, [], Order()
        headers["Idempotency-Key"] = order.key = key
        keys.append(key)
        await ctx.step("e", work, headers)  # !
        await ctx.step("f", work, order)  # !
        await ctx.step("g", work, order.id)
        for item in keys:
            await ctx.step(f"h {item}", work, item)  # !
        with contextlib.nullcontext(key) as entered:
            await ctx.step("i", work, entered)  # !
        match keys:
            case [matched]:
                await ctx.step("j", work, matched)  # !
        await ctx.step("k", work, [key for key in items])
        result = await ctx.step("l", work, key)  # !
        await ctx.step("m", work, result)
    """,
    "order of assignments": """
        key = previous = None
        await ctx.step("before", work, key)
        if items:
            key = ctx.idempotency_key
        else:
            await ctx.step("other branch", work, key)
        await ctx.step("after", work, key)  # !
        while items:
            await ctx.step(f"next iteration {items.pop()}", work, previous)  # !
            previous = key
        try:
            key = await ctx.step("own key", lambda: ctx.idempotency_key)
        except aj.StepFailed:
            await ctx.compensate("not yet replaced", work, key)  # !
        key = ctx.uuid("key")
        await ctx.step("replaced", work, key)
    """,
    "containers and branches": """
        key, plain, nested, other = ctx.idempotency_key, [], {}, []
        nested["a"].headers["b"] = key
        await ctx.step("a", work, nested)  # !
        plain.append(1), plain.count(key)
        plain[0] = 1
        [plain for plain in [key]]
        await ctx.step("b", work, plain)
        await ctx.step("c", work, [part for part in key])  # !
        [item for item in items if await ctx.step(f"filter {item}", work, key)]  # !
        try:
            tried = key
        except Declined:
            caught = key
        finally:
            await ctx.step("d", work, tried)  # !
        await ctx.step("e", work, caught)  # !
        for item in items:
            key = None
        else:
            other = key
        await ctx.step("f", work, other)  # !
        match items:
            case []:
                other = None
        if await ctx.step("g", work, other):  # !
            await ctx.step("h", lambda a, *, b=other: None)  # !
        def inner(first, second):
            ctx.step_sync("i", work, first)
            ctx.step_sync("j", work, second)  # !
        inner(1, second=other)
        def other(): ...
        await ctx.step("k", work, other.__name__)
    """,
    "closures": """
        async def captures():
            await work(key)
        async def calls():
            await captures()
        async def has_default(value=ctx.idempotency_key): ...
        later = lambda: work(key)
        key = ctx.idempotency_key
        await ctx.step("a", lambda: work(key))  # !
        await ctx.step("b", captures)  # !
        await ctx.step("c", functools.partial(calls))  # !
        await ctx.step("d", lambda: has_default())  # !
        await ctx.step("e", later)  # !
    """,
    "reads inside steps": """
        key = ctx.idempotency_key
        def read():
            return ctx.idempotency_key
        async def assigns():
            key = read()
            await ctx.dispatch(handler, [key, ctx.idempotency_key])
            await assigns()
        async def shadows(key):
            ctx = aj.current_context()
            await work(key, ctx.idempotency_key)
        stored = lambda: work(ctx.idempotency_key)
        await ctx.step("a", lambda: work(key=ctx.idempotency_key))
        await ctx.step("b", assigns)
        await ctx.step("c", functools.partial(shadows, 1))
        await ctx.step("d", stored)
        await ctx.step("e", lambda key: work(key, read()), 1)
        await ctx.step("f", work, read)
        await ctx.step("called outside", work, read())  # !
    """,
}
KEY_MODULES = {
    "helpers": """
        def traced(function):
            @functools.wraps(function)
            def wrapper(*args, **kwargs):
                return function(*args, **kwargs)
            return wrapper

        def derive(ctx):
            return f"{ctx.idempotency_key}:charge"

        def describe(ctx):
            print(ctx.idempotency_key)
            return ctx.job

        def pay(ctx, cents, *args, **kwargs):
            ctx.step_sync("cents", print, cents)
            ctx.step_sync("args", print, *args)  # !
            ctx.step_sync("kwargs", print, **kwargs)  # !
            pay(ctx, cents, *args, **kwargs)

        @aj.job("job")
        @traced
        def handler(order: Order, context: aj.DurableContext) -> None:
            context.step_sync("a", print, derive(context))  # !
            context.step_sync("b", print, describe(context))
            context.step_sync("c", derive, context)
            pay(context, 5, context.idempotency_key, key=context.idempotency_key)
    """,
    "job class": """
        class handler(aj.DurableJob[Order, None]):
            name = "job"

            async def perform(self, order, context):
                self.key = context.idempotency_key
                await context.step("a", self.charge, order)
                await context.step("b", self.charge, self.key)  # !
                await self.pay(context, order, self.key)

            async def pay(self, ctx, order, key):
                await ctx.step("c", self.charge, order)
                await ctx.step("d", self.charge, key)  # !
    """,
}
KEY_SAMPLES = {name: as_handler(body) for name, body in KEY_BODIES.items()} | {
    name: dedent(module) for name, module in KEY_MODULES.items()
}


def assert_marked_lines(code: str, violations: list[Violation]) -> None:
    expected = {number: line.partition("# !")[2] for number, line in enumerate(code.splitlines(), 1) if "# !" in line}
    assert [(Path(found.path).name, found.line) for found in violations] == [("jobs.py", line) for line in expected]
    for violation in violations:
        assert expected[violation.line] in violation.message


@pytest.mark.parametrize("sample", SAMPLES)
def test_reports_exactly_the_marked_lines(run_lint: Lint, sample: str) -> None:
    code = HEADER + SAMPLES[sample]
    assert_marked_lines(code, run_lint(code).violations)


@pytest.mark.parametrize("sample", KEY_SAMPLES)
def test_warns_about_exactly_the_steps_that_receive_the_runs_key(run_lint: Lint, sample: str) -> None:
    code = HEADER + KEY_SAMPLES[sample]
    violations, warnings = run_lint(code)
    assert violations == []
    assert_marked_lines(code, warnings)


def test_warns_about_plain_steps_before_an_error_is_raised_again(run_lint: Lint) -> None:
    body = """
        async def undo():
            await ctx.step("in a helper", work)  # !ctx.compensate(
            await undo()
        try:
            await work()
        except KeyError:
            await ctx.step("fallback", work)
        except Exception:
            await ctx.step("ignored", work)  # actorjobs: ignore
            await ctx.compensate("compensation", work)
            await ctx.options(shield=True).step("shielded", work)
            await ctx.options(shield=False, timeout=1).step("plain", work)  # !ctx.compensate(
            await ctx.dispatch("child", handler, [])  # !ctx.compensate(
            await undo()
            raise
    """
    code = HEADER + as_handler(body)
    assert_marked_lines(code, run_lint(code).warnings)


def test_mistake_in_a_helper_is_reported_in_its_file(run_lint: Lint) -> None:
    [violation] = run_lint(HEADER + as_handler("\nfor item in items:\n    await helpers.charge(item, ctx)")).violations
    assert (Path(violation.path).name, violation.line) == ("helpers.py", 2)


def test_handler_without_source_is_skipped(run_lint: Lint) -> None:
    hidden = as_handler("\nfor item in items:\n    await ctx.step('a', work, ctx.idempotency_key)")
    assert run_lint(f"{HEADER}exec({hidden!r})") == ([], [])


def test_failed_key_analysis_reports_nothing(run_lint: Lint, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._jobs.durable.analysis.lint.find_steps_with_run_key", lambda _handler: 1 / 0)
    assert run_lint(HEADER + KEY_SAMPLES["arguments"]) == ([], [])
