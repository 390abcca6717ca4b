"""Steps of a handler: what is done is recorded, and later attempts of the run go on from there."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from hashlib import sha256
from inspect import isawaitable
from logging import Logger, LoggerAdapter
from typing import Any, NoReturn, Protocol, TypeAlias, TypeVar, cast

from actorjobs import _codec as codec
from actorjobs._codec.encryption import MISSING_KEY_DELAY, check_decrypted
from actorjobs._codec.lookalikes import find_ambiguity
from actorjobs._codec.redaction import Redactor
from actorjobs._jobs.dispatch.envelopes import Envelopes, outline
from actorjobs._jobs.dispatch.request import RunHandle
from actorjobs._jobs.dispatch.routing import AcceptMany, current_step
from actorjobs._jobs.payloads import no_repr_fields
from actorjobs._jobs.steps.names import (
    ABANDONED,
    DISPATCH,
    SLEEP,
    TIMED_OUT,
    caught_key,
    check_step_name,
    is_wait,
    numbered_names,
    run_message,
    step_error_note,
    wait_key,
)
from actorjobs._jobs.steps.values import (
    decode_step,
    decode_step_error,
    dispatched_ids,
    error_text,
    is_async,
    is_dispatch,
    return_codec,
    type_codec,
)
from actorjobs._model.lifecycle import RESULT_REJECTED
from actorjobs._model.run import Accepted, CancelReason, Envelope, ErrorInfo, RunState, StepRecord
from actorjobs._model.transaction import Transaction
from actorjobs.errors import (
    AttemptCanceled,
    EncryptionKeyMissing,
    Fail,
    InvalidOption,
    LeaseLost,
    ResultInvalid,
    RunFailed,
    Snooze,
)

R = TypeVar("R")

StepName: TypeAlias = str | tuple[str, ...]
"""The name of a step, or that and those that it had in earlier releases."""

STAYS_SECONDS = 1.0
"""A run that sleeps no longer than this stays in its actor. One with parallel branches leaves when none of them has
worked for so long."""
GAP_TURNS = 10
"""Turns of the event loop between two messages, in which the handler may decide that it needs only the first."""
MANY_STEPS = 10_000
MOST_DISPATCHED = 1000
"""Runs that can be dispatched at once as a step, and dispatches before the first step."""


class StepOwner(Protocol):
    """The part of `JobContext` that steps depend on."""

    run_id: str
    job: str
    tenant: str | None
    attempt: int
    failures: int
    cancel_reason: CancelReason | None

    @property
    def idempotency_key(self) -> str: ...

    @property
    def state(self) -> dict[str, Any]: ...

    @property
    def log(self) -> LoggerAdapter[Logger]: ...


class StepBackend(Protocol):
    """What the steps need of their attempt."""

    @property
    def is_cancelable(self) -> bool:
        """Whether the handler can be canceled. A function in a thread cannot."""
        ...

    @property
    def is_replay(self) -> bool:
        """Whether the run does the work of an older one."""
        ...

    async def load_steps(self) -> Mapping[str, StepRecord]: ...

    async def save_step(self, step: StepRecord) -> bool:
        """False if another attempt owns the run, or a message was there first. A step that was recorded before, and has
        a time, is no progress: the failures count on."""
        ...

    async def save_step_in(self, step: StepRecord, tx: Transaction, /) -> bool: ...

    async def has_run(self, run_id: str, /) -> bool:
        """Whether the dispatch of this run is committed."""
        ...

    def span(self, name: str, /) -> AbstractContextManager[object]:
        """Trace the block as the work of a step."""
        ...

    def now(self) -> datetime:
        """The time by the store's clock."""
        ...

    async def pause(self, seconds: float) -> None: ...

    def suspend(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        """End the attempt. The run goes on after `delay` seconds, or when one of these messages comes."""
        ...

    def lost(self) -> None:
        """Another attempt owns the run: cancel the handler."""
        ...


class AttemptSteps:
    """The steps of one attempt."""

    def __init__(self, ctx: StepOwner, link: StepBackend) -> None:
        self._ctx, self._link = ctx, link
        # A replay may begin with the records of the old run.
        self._known: Mapping[str, StepRecord] | None = {} if ctx.attempt == 1 and not link.is_replay else None
        self._loading, self._saving = asyncio.Lock(), asyncio.Lock()
        self._names = dict[str, Iterator[str]]()
        self._has_steps = self._has_failed = self._is_over = False
        self._dispatched: list[tuple[StepRecord, str | None]] = []
        """What was dispatched before the first step, with one of its runs if that may have been rolled back."""
        self._unused: defaultdict[str, dict[str, str]] | None = None
        """The recorded dispatches that this attempt has not come to, by name and key."""
        self._keys = dict[str, Sequence[str]]()
        """The keys that were asked for, each with those that it had in earlier releases."""
        self._values = list[tuple[codec.TypeCodec | frozenset[str], str]]()
        """The results and messages that the handler has got, each with its type or its secret fields."""
        self._working: dict[str, codec.TypeCodec] = {}
        self.in_threads = 0
        """How many steps work in threads now."""
        self._in_tx = dict[str, tuple[str, Any]]()
        """By step, the results that were recorded in a transaction of the application, with that."""
        self._failed: dict[str, _Failure] = {}
        self._given_up: list[str] = []
        self._asked = set[str]()
        """The messages and sleeps that the handler waits for, over or not."""
        self._let_through = 0
        """How many waits for messages have ended."""
        self._begins = 0
        """Steps and waits that are about to begin."""
        self._waits: dict[str, datetime | None] = {}
        """Until when the handler waits for what is not there."""
        self._is_idle = asyncio.Event()
        self._active_at = link.now()
        self.last_progress_at: datetime | None = None
        """When the run got on for the last time: `max_elapsed` counts from there."""

    # --- steps -------------------------------------------------------------------------------------------------------

    def step(self, name: StepName, work: Callable[..., Any], args: Any, kwargs: Any) -> Awaitable[Any]:
        """Do the work, or return what an earlier attempt has recorded. Functions run in a thread."""
        with suppress(RuntimeError):  # no event loop here
            task = asyncio.current_task()
            if task is not None and task.get_name() not in (above := _branches.get()):
                _branches.set((*above, task.get_name()))  # now: another task may await the step
        return self._step(name, work, args, kwargs)

    async def _step(self, name: StepName, work: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        call = partial(work, *args, **kwargs)
        if is_dispatch(work):
            return await self._named_dispatch(name, call)
        step = await self.begin(name, work)
        if step.is_recorded:
            return step.recorded_result()
        with step.running():
            try:
                value = await (call() if is_async(work) else self._in_thread(call))
                if isawaitable(value):  # such as of a lambda that calls a coroutine function
                    value = await value
            except BaseException as error:
                await self.failed(step, error)
                raise
        return await self.end(step, value)

    async def _named_dispatch(self, name: StepName, dispatch: Callable[[], Awaitable[R]]) -> R:
        """A dispatch has a record of its own, from which each attempt gets the handle. It only needs the name."""
        self._has_steps, token = True, current_step.set(self._step_key(name))
        try:
            return await dispatch()
        finally:
            current_step.reset(token)

    async def _in_thread(self, call: Callable[[], Any]) -> Any:
        self.in_threads += 1
        error = None
        try:
            value, error = await asyncio.to_thread(_result_of, call)
            if error is not None:
                raise error
            return value
        finally:
            self.in_threads -= 1
            del error  # its traceback has this frame

    async def begin(self, name: StepName, work: Callable[..., Any]) -> StartedStep:
        """The next step of this name."""
        try:
            returns = return_codec(work)
        except InvalidOption as error:
            raise InvalidOption(f"step {name!r}: {error}") from None
        key = self._step_key(name)
        known = await self._record(key)
        if known is None or not known.is_finished:
            await self._catch_up()
            self._check_goes_on()
            self._working[key] = returns
            known = None
        elif known.error == ABANDONED:
            await self._until_canceled()
        elif known.result is not None:
            self._values.append((returns, known.result))
        return StartedStep(key, known, returns, self._link)

    async def failed(self, step: StartedStep, error: BaseException) -> None:
        """The work of a step has raised this."""
        is_given_up = isinstance(error, asyncio.CancelledError) and self._is_given_up()
        if is_given_up or (isinstance(error, Exception) and not isinstance(error, Snooze)):
            self._failed[step.key] = _Failure(step.key, error)
            with suppress(Exception):  # some errors are frozen
                error.add_note(step_error_note(step.key))
        self._ended(step.key)

    def _is_given_up(self) -> bool:
        """Whether it is the handler itself that has canceled what it was doing, as with `asyncio.timeout`."""
        return not self._is_over and self._ctx.cancel_reason is None

    async def _until_canceled(self) -> NoReturn:
        """The handler has canceled this step before, and has gone on. It will do so again."""
        with self._beginning():
            while not self._is_over:
                await self._link.pause(STAYS_SECONDS)
        raise asyncio.CancelledError

    def _ended(self, key: str) -> None:
        self._working.pop(key, None)
        self._active_at = self._link.now()
        self._is_idle.set()

    async def end(self, step: StartedStep, value: Any) -> Any:
        """Record what a step has returned, and return it as later attempts will get it."""
        try:
            try:
                text = step.returns.encode(step.returns.conform(value))[1]
            except ResultInvalid as error:  # a retry would do the work again
                failure = Fail(f"step {step.key!r} did its work, but its result cannot be kept: {error}")
                self._failed[step.key] = _Failure(step.key, failure)
                raise failure from None
            recorded, tx = self._in_tx.pop(step.key, (text, None))
            is_open = getattr(tx, "in_transaction", bool)()  # then a second write would wait for it
            if recorded != text and (is_open or step.key in await self._load(again=True)):  # it was not rolled back
                text = recorded
            if not is_open and not await self._save(StepRecord(name=step.key, result=text)):
                self._link.lost()
        finally:
            self._ended(step.key)
        self._values.append((step.returns, text))
        return step.returns.decode(text)

    async def accept(
        self, envelopes: Sequence[Envelope], accept: AcceptMany, tx: Transaction | None
    ) -> Sequence[Accepted]:
        """Dispatch once, if the handler has steps. If none has come before, it may have none: then each attempt
        dispatches."""
        if self._is_over or not 0 < len(envelopes) <= MOST_DISPATCHED:
            return await accept(envelopes)
        records, digest = await self._load(), _digest(envelopes)
        key = self._dispatch_key(outline(envelopes)[0], digest, records)
        before = dispatched_ids(records[key].result) if key in records else []
        known = [Accepted(run_id=run_id, existing=True) for run_id in before[: len(envelopes)]]
        if len(known) == len(envelopes):
            return known
        rest = envelopes[len(known) :]
        if records or self._has_steps:
            await self._catch_up()
            self._check_goes_on()
            if not isinstance(rest, Envelopes):  # in case that this process dies before the step is recorded
                rest = [self._with_key(one, f"{key}/{i}") for i, one in enumerate(rest, len(known))]
        answers = [*known, *await accept(rest)]
        await self._made(key, [one.run_id for one in answers], tx, digest)
        return answers

    def _dispatch_key(self, first: Envelope, digest: str, records: Mapping[str, StepRecord]) -> str:
        """The key under which an earlier attempt has recorded this dispatch, or a new one.

        Between steps each attempt does the same, so there it is the next one of its job even if the payload differs, as
        by a new field. Inside a step, after a checkpoint, and with a key of its own, other content is other work."""
        names = self._names_of(f"{DISPATCH}{first.job})")
        if self._unused is None:
            self._unused = defaultdict(dict)
            for one in records.values():
                if DISPATCH in one.name:
                    self._unused[one.name.partition("#")[0]][one.name] = one.result or ""
        step = current_step.get()
        may_differ = step in self._working or (not step and bool(self._ctx.state or first.idempotency_key))
        for wanted in (digest,) if may_differ else (digest, ""):
            for unused in map(self._unused.__getitem__, names):
                for key, text in unused.items():
                    if wanted in text:
                        del unused[key]
                        return key
        return next(key for key in self._names.setdefault(names[0], numbered_names(names[0])) if key not in records)

    def _with_key(self, envelope: Envelope, name: str) -> Envelope:
        """The run is made once. Its `ctx.idempotency_key` is the same in a replay of this one."""
        if envelope.idempotency_key is not None or (envelope.unique or {}).get("on_conflict") == "replace":
            return envelope
        own = sha256(f"{self._ctx.job}/{self._ctx.tenant}/{self._ctx.idempotency_key}/{name}".encode()).hexdigest()
        keys = {"idempotency_key": f"{self._ctx.run_id}/{name}", "deduplication_key": envelope.deduplication_key or own}
        return envelope.model_copy(update={**keys, "on_failed_key": "return"})

    async def make_batch(self, kind: str, make: Callable[[str | None], Awaitable[str]]) -> str:
        """The id of a batch, which is recorded like a dispatch. `make` gets the id that an earlier attempt has
        recorded."""
        key = self._key(f"{DISPATCH}batch {kind})")
        record = await self._record(key)
        known = None if record is None else dispatched_ids(record.result)[0]
        batch_id = await make(known)
        if known is None:
            await self._made(key, [batch_id], None)
        return batch_id

    async def _made(self, key: str, ids: Sequence[str], tx: Transaction | None, digest: str = "") -> None:
        """Record what was dispatched, at once or with the first step."""
        record = StepRecord(name=key, result=codec.encode({"ids": ids, "digest": digest}))
        if await self._load() or self._has_steps:
            if not await (self._save(record) if tx is None else self._link.save_step_in(record, tx)):
                self._link.lost()
        elif len(self._dispatched) <= MOST_DISPATCHED:
            self._dispatched.append((record, None if tx is None else ids[-1]))

    async def record_in(self, tx: Transaction, value: Any) -> None:
        """Record the result of the step at work in the caller's transaction."""
        key = current_step.get()
        if key not in self._working:
            raise InvalidOption("record_step_in() works inside a step")
        returns = self._working[key]
        text = returns.encode(returns.conform(value))[1]
        if not await self._link.save_step_in(StepRecord(name=key, result=text), tx):
            raise LeaseLost(f"another attempt has done step {key!r}: do not commit")
        self._in_tx[key] = (text, tx)

    async def close(self, *, has_failed: bool) -> None:
        """The handler has ended. If it has failed, wait for the steps that work beside it: their effects must be
        recorded."""
        self._has_failed = has_failed
        while has_failed and self._working:
            self._is_idle.clear()
            await self._is_idle.wait()
        self._is_over = True
        if self._known and not has_failed and self._ctx.cancel_reason is None:
            asked = {one for keys in self._keys.values() for one in keys}
            if left := [name for name in self._known if name not in asked and set(name).isdisjoint("(/")]:
                text = "run %s has recorded steps that its handler no longer asks for: %s. A renamed step is done again"
                self._ctx.log.warning(text, self._ctx.run_id, ", ".join(left[:10]))

    def redact(self, error: ErrorInfo) -> ErrorInfo:
        """The error without the secrets of results and messages."""
        for kind in {kind for kind, _ in self._values}:
            values = list[Any]()
            for text in (text for its, text in self._values if its == kind):
                with suppress(ValueError):  # a damaged record, which the handler could not read either
                    values.append(codec.decode(text))
            names = kind if isinstance(kind, frozenset) else kind.secret_names | no_repr_fields(kind.annotation)
            error = Redactor(names, *values).recorded_error(error)
        return error

    # --- waiting -----------------------------------------------------------------------------------------------------

    async def sleep(self, seconds: float, name: str) -> None:
        key = self._key(f"{SLEEP}{name})")
        self._asked.add(key)
        try:
            await self._wait(key, await self._begin_wait(key, seconds))
        finally:
            self._asked.discard(key)
            self._let_through += any(map(is_wait, self._asked))

    async def wait_for(self, name: str, kind: Any, seconds: float | None, *, declared: bool) -> Any:
        """The next message of this name. None if none has come in time."""
        returns, known = type_codec(kind), await self._message(self._key(wait_key(check_step_name(name))), seconds)
        if known is None:
            return None
        self._values.append((returns, known.result or "null"))
        value = decode_step(returns, known)
        # The sender has checked a declared message against this type.
        if not declared and (ambiguity := find_ambiguity(codec.decode(known.result or "null"), value, kind)):
            raise ResultInvalid(
                f"Message {name!r} is ambiguous: {ambiguity}. Wait for its exact class, give the members of the union "
                "a discriminator field, or declare the message with messages=."
            )
        return value

    async def _message(self, key: str, seconds: float | None) -> StepRecord | None:
        self._asked.add(key)
        try:
            await self._load(again=True)  # it may have been sent before
            due = await self._begin_wait(key, seconds)
            if not await self._wait(key, due) and (await self._load())[key].error is None:
                late = StepRecord(name=key, error=TIMED_OUT, due_at=due)
                if not await self._save(late):
                    await self._load(again=True)  # it came just now
        except asyncio.CancelledError:
            before = (self._known or {}).get(key)
            if self._is_given_up() and (before is None or before.error is None):
                self._given_up.append(key)
            raise
        finally:
            self._asked.discard(key)
            self._let_through += 1
        known = (await self._load()).get(key)
        return None if known is None or known.result is None else known

    async def wait_for_run(self, run: RunHandle[R], seconds: float | None) -> R | None:
        """The result of another run, or of the one that does its work now. None if it is not over in time. `RunFailed`
        if it has none."""
        run_id = run.id
        while True:
            name = wait_key(run_message(run_id))
            if run_id == self._ctx.run_id:
                raise InvalidOption(f"run {run_id} cannot wait for itself")
            if any(one.partition("#")[0] == name for one in self._asked):
                raise InvalidOption(f"the handler waits for run {run_id} already: keep what the first wait returns")
            key = self._key(name)
            await self._ask_again(key, seconds)
            known = await self._message(key, seconds)
            if known is None:
                return None
            end = _end_in(known)
            if end["state"] == RunState.SUCCEEDED:
                if end["reason"] == RESULT_REJECTED:
                    raise ResultInvalid(f"run {run_id} succeeded, but its result could not be stored. See its error.")
                self._values.append((run.hidden_fields, known.result or "null"))
                return run.decode_result(end["result"])
            if end["replayed_as"] is None:
                break
            run_id = end["replayed_as"]
            if known.due_at is not None:
                seconds = max(0.0, (known.due_at - self._link.now()).total_seconds())
        why = f": {end['reason']}" if end["reason"] else ""
        error = RunFailed(f"run {run_id} is {end['state']}{why}", run_id=run_id, state=end["state"])
        if caught_key(key) not in await self._load():
            self._failed[caught_key(key)] = _Failure(caught_key(key), error)
        raise error

    async def _ask_again(self, key: str, seconds: float | None) -> None:
        """If an earlier attempt has failed because another run had, that one may have been retried or replayed."""
        records = await self._load()
        known = records.get(key)
        if known is None or known.result is None or caught_key(key) in records:
            return
        end = _end_in(known)
        if end["state"] != RunState.SUCCEEDED and end["replayed_as"] is None:
            due = None if seconds is None else self._link.now() + timedelta(seconds=seconds)
            if not await self._link.save_step(replace(known, result=None, due_at=due)):
                self._link.lost()

    async def _begin_wait(self, key: str, seconds: float | None) -> datetime | None:
        """Record that the run waits, unless it did before. Until when."""
        if current_step.get():
            raise InvalidOption("a step cannot sleep or wait: do that between steps")
        with self._beginning():
            await self._catch_up()
            known = (await self._load()).get(key)
            if known is not None:
                return known.due_at
            due = None if seconds is None else self._link.now() + timedelta(seconds=seconds)
            if not await self._save(StepRecord(name=key, due_at=due)) and key not in await self._load(again=True):
                self._link.lost()
            return due

    @contextmanager
    def _beginning(self) -> Generator[None]:
        """The run does not leave its actor meanwhile."""
        self._begins += 1
        try:
            yield
        finally:
            self._begins -= 1

    async def _wait(self, key: str, due: datetime | None) -> bool:
        """True if the message has come, False when the time is over. Mostly neither: the run leaves its actor."""
        if (known := (await self._load()).get(key)) is not None and known.error is not None:
            if known.error == TIMED_OUT:
                return False
            due = None  # the handler did not wait for it: if it does now, it waits for ever
        self._waits[key] = due
        try:
            while not self._is_over:
                known = (await self._load()).get(key)
                if known is not None and known.result is not None:
                    if await self._is_next(key):
                        return True
                    continue  # those that came before go first
                left = math.inf if due is None else (due - self._link.now()).total_seconds()
                if left <= 0:
                    if is_wait(key) or await self._is_next(key):
                        return False
                    continue
                if left > STAYS_SECONDS and await self._may_leave():
                    if await self._save_caught(is_leaving=True):
                        continue
                    self._leave()
                await self._link.pause(min(left, STAYS_SECONDS))  # another branch may keep the run here
                if is_wait(key):
                    await self._load(again=True)
            raise asyncio.CancelledError  # the handler has left this task behind
        finally:
            del self._waits[key]

    async def _is_next(self, key: str) -> bool:
        """Whether this message came, or this sleep ended, before the others that the handler waits for. It gets one
        after the other, so that each attempt sees the same one first. Sleeps do not wait for each other."""
        turns, before = 0, self._let_through
        while turns < GAP_TURNS:
            await asyncio.sleep(0)
            turns, before = turns + 1 if before == self._let_through else 0, self._let_through
        known, now, ends = await self._load(), self._link.now(), list[tuple[datetime, str]]()
        for name in self._asked:
            step = known.get(name)
            if step is not None and step.result is not None:
                ends.append((step.at or now, name))
            elif not is_wait(name) and (name == key or is_wait(key)):
                due = self._waits.get(name) or (step and step.due_at)
                if due and due <= now:
                    ends.append((due, name))
        return bool(ends) and min(ends)[1] == key  # its message may have moved to another wait

    async def _may_leave(self) -> bool:
        """Whether nothing else works. If the handler itself waits, that is sure at once; if a branch does, later."""
        for _ in range(GAP_TURNS):  # other branches may be about to begin or to go on
            await asyncio.sleep(0)
        now = self._link.now()
        is_quiet = self._is_main() or (now - self._active_at).total_seconds() >= STAYS_SECONDS
        is_due = any(due is not None and due <= now for due in self._waits.values())
        return is_quiet and not (is_due or self._working or self._begins)

    def _leave(self) -> None:
        """Leave the actor until the first thing that the run waits for is due."""
        due = min((due for due in self._waits.values() if due is not None), default=None)
        delay = None if due is None else max((due - self._link.now()).total_seconds(), 0.0)
        self._link.suspend(delay, tuple(filter(is_wait, self._waits)))
        if not self._link.is_cancelable:
            raise AttemptCanceled(CancelReason.SLEEPING)

    def _is_main(self) -> bool:
        """Whether the handler itself asks, and no task that it has started."""
        task = asyncio.current_task()
        return not self._link.is_cancelable or (task is not None and task.get_name() == self._ctx.run_id)

    # --- the record --------------------------------------------------------------------------------------------------

    def _step_key(self, name: StepName) -> str:
        name, *before = (name,) if isinstance(name, str) else name
        return self._key(check_step_name(name), *before)

    def _key(self, own: str, *before: str) -> str:
        """The key of the next record with this name. It had the names `before` in earlier releases."""
        name = (names := self._names_of(own, *before))[0]
        if self._working and any(key.partition("#")[0] == name for key in self._working):
            raise InvalidOption(f"two steps {name!r} at once: give each a name of its own, like f'{name}:{{order.id}}'")
        key = next(self._names.setdefault(name, numbered_names(name)))
        self._keys[key] = names if key == name else [one + key.removeprefix(name) for one in names]
        return key

    def _names_of(self, *names: str) -> Sequence[str]:
        """These names within the step at work, under each name that it has had. The present one comes first."""
        if self._ctx.cancel_reason is CancelReason.SLEEPING:  # the handler has caught that, and goes on
            raise self._asleep()
        self._check_goes_on()
        outer = current_step.get()
        return [f"{one}/{name}" for one in self._keys.get(outer, (outer,)) for name in names] if outer else names

    async def _record(self, key: str) -> StepRecord | None:
        """What an earlier attempt has recorded, under this key or an old one."""
        return next(filter(None, map((await self._load()).get, self._keys[key])), None)

    def _check_goes_on(self) -> None:
        """End a task that the handler has left behind: the next attempt does its work."""
        has_ended = self._has_failed or (self._is_over and self._ctx.cancel_reason is not None)
        if has_ended and (self._is_over or current_step.get() not in self._working):
            raise asyncio.CancelledError

    async def _load(self, *, again: bool = False) -> Mapping[str, StepRecord]:
        if self._known is None or again:
            async with self._loading:
                if self._known is None or again:
                    self._known = self._decrypted(await self._link.load_steps())
                    now = self._link.now()
                    times = [time for one in self._known.values() for time in (one.at, one.due_at) if time is not None]
                    self.last_progress_at = max((time for time in times if time <= now), default=self.last_progress_at)
                    if len(self._known) >= MANY_STEPS:
                        self._ctx.log.warning(
                            "run %s has %d steps, and reads them all when it goes on: use Snooze and ctx.checkpoint()",
                            self._ctx.run_id,
                            len(self._known),
                        )
        return self._known

    def _decrypted(self, records: Mapping[str, StepRecord]) -> Mapping[str, StepRecord]:
        """If a key is missing, the run goes on later. An error would let the handler take a step for failed."""
        try:
            check_decrypted(*(text for one in records.values() for text in (one.result, one.error)))
        except EncryptionKeyMissing as error:
            self._ctx.log.error("run %s is put off because of a step: %s", self._ctx.run_id, error)
            self._link.suspend(MISSING_KEY_DELAY, ())
            raise self._asleep() from None
        return records

    def _asleep(self) -> BaseException:
        """What ends a handler whose run has fallen asleep."""
        return asyncio.CancelledError() if self._link.is_cancelable else AttemptCanceled(CancelReason.SLEEPING)

    async def _save(self, step: StepRecord) -> bool:
        self._ctx.failures = 0
        self.last_progress_at = self._link.now()
        return await self._link.save_step(step)

    async def _catch_up(self) -> None:
        """Before the handler goes on, record what it has done so far: that it has dispatched runs, has caught the error
        of a step, or needs a message no more."""
        self._has_steps = True
        if not (self._asked or self._dispatched or self._given_up or self._failed):
            return
        with self._beginning():
            for _ in range(GAP_TURNS if self._asked else 0):  # a task learns only now that the handler has canceled it
                await asyncio.sleep(0)
        if len(self._dispatched) > MOST_DISPATCHED:
            raise InvalidOption(f"more than {MOST_DISPATCHED} dispatches before the first step: make them in a step")
        while self._dispatched:
            record, unsure = self._dispatched.pop(0)
            if unsure is None or await self._link.has_run(unsure):
                await self._save(record)
        if self._given_up:
            async with self._saving:  # messages move to later waits: no branch may go on with what it knew before
                while self._given_up:
                    await self._save(StepRecord(name=self._given_up[0], error=ABANDONED))
                    await self._load(again=True)
                    del self._given_up[0]
        await self._save_caught()

    async def _save_caught(self, *, is_leaving: bool = False) -> bool:
        """Record the errors of steps that the handler has caught. Whether there were any."""
        if not self._failed:
            return False
        is_main = self._is_main()
        with self._beginning():
            async with self._saving:  # other branches go on when all is recorded
                failures = [*self._failed.values()]
                failures = [one for one in failures if one.was_caught(is_main=is_main, is_leaving=is_leaving)]
                for one in failures:
                    await self._save(StepRecord(name=one.key, error=error_text(one.error)))
                    self._failed.pop(one.key, None)
        return bool(failures)


_branches: ContextVar[tuple[str, ...]] = ContextVar("actorjobs_branches", default=())
"""The names of the tasks of a handler that have led to this one: each has begun steps."""


_failures: ContextVar[tuple[str, ...]] = ContextVar("actorjobs_failures", default=())
"""The steps that have failed in this task, or in one above it before it made this one."""


class _Failure:
    """What a step has raised, in the current task."""

    def __init__(self, key: str, error: BaseException) -> None:
        self.key, self.error = key, error
        self._task, self._branches = asyncio.current_task(), _branches.get()
        _failures.set((*_failures.get(), key))

    def was_caught(self, *, is_main: bool, is_leaving: bool) -> bool:
        """Whether a task that knows of the error goes on: the current one, or the one that made it, or one whose
        branch has seen the end of its task. If the run leaves its actor, the task of the error goes on as well."""
        task = asyncio.current_task()
        if task is None or self._task is None or self.key in _failures.get():
            return True
        if not self._task.done():
            return is_leaving
        if getattr(self._task, "_log_traceback", False):
            return False  # nobody has seen it
        if self._task.cancelled():
            return is_leaving or is_main or task.get_name() in self._branches
        return self._task.exception() is None or (not is_leaving and (is_main or task.get_name() in self._branches))


def _digest(envelopes: Sequence[Envelope]) -> str:
    """The same for the same work."""
    if isinstance(envelopes, Envelopes):
        work: Any = [envelopes.shared.tenant, *(payload for _, payload, _ in envelopes.own)]
    else:
        work = [(one.job, one.tenant, one.idempotency_key or (one.payload, one.constructor_args)) for one in envelopes]
    return sha256(repr(work).encode()).hexdigest()[:32]


class StartedStep:
    """A step that an earlier attempt has done, or that this one has to do."""

    def __init__(self, key: str, known: StepRecord | None, returns: codec.TypeCodec, link: StepBackend) -> None:
        self.key, self._known, self.returns, self._link = key, known, returns, link

    @property
    def is_recorded(self) -> bool:
        return self._known is not None

    def recorded_result(self) -> Any:
        """What it has returned. Raises what it has raised, if the handler has caught that."""
        assert self._known is not None
        if self._known.error is not None:
            raise decode_step_error(self._known)
        return decode_step(self.returns, self._known)

    @contextmanager
    def running(self) -> Generator[None]:
        token = current_step.set(self.key)
        try:
            with self._link.span(self.key):
                yield
        finally:
            current_step.reset(token)


def _end_in(known: StepRecord) -> dict[str, Any]:
    """How another run has ended: see `notify_parents`."""
    return cast("dict[str, Any]", codec.decode(known.result or "null"))


def _result_of(call: Callable[[], Any]) -> tuple[Any, Exception | None]:
    """What a function returns, or the error that it raises, as a value: of a `TimeoutError` in a thread asyncio makes
    a new one, whose traceback does not say where."""
    try:
        return call(), None
    except Exception as error:
        return None, error
