"""Does in the worker what a handler in a child process asks for."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import copy_context
from functools import cache
from typing import Any

from pydantic import TypeAdapter

from actorjobs._isolation.messages import Message
from actorjobs._isolation.steps import handle_step_request as answer_step
from actorjobs._jobs import JobContext
from actorjobs._jobs.context import ContextInternals
from actorjobs._jobs.dispatch.batch import BatchDispatcher
from actorjobs._model.run import BatchInfo, Envelope, Run, RunState
from actorjobs.telemetry._tracing.tracer import Tracer


class RequestHandler:
    """Answers the requests of one attempt, with the context and the dispatcher that it would have in this process.

    `variables` are the context variables of the attempt, so that its requests have its tenant.
    """

    def __init__(
        self,
        ctx: JobContext[Any],
        dispatcher: BatchDispatcher,
        on_start: Callable[[], None],
        tracer: Tracer | None = None,
    ) -> None:
        self.variables = copy_context()
        self.on_start = on_start
        self._ctx = ctx
        self._dispatcher = dispatcher
        self._tracer = tracer
        self._steps = cache(ContextInternals(ctx).new_step_backend)

    async def handle(self, ask: Message) -> Any:
        """The answer as a JSON value. Raises what the same call would raise here, and `KeyError` for an unknown
        request."""
        match ask["what"]:
            case "progress":
                return await self._ctx.progress(ask["fraction"], ask["message"])
            case "checkpoint":
                return await self._ctx.checkpoint(**ask["state"])
            case "steps" | "save_step":
                return await answer_step(self._steps(), ask)
            case "accept":
                if self._tracer is not None and ask["trace"] is not None:
                    self._tracer.attach_context(ask["trace"])
                envelopes, own = [Envelope.model_validate(one) for one in ask["envelopes"]], self._ctx.batch
                if own is not None and all(one.batch == own.id for one in envelopes):
                    accepted = await own.accept_many(envelopes)
                elif len(envelopes) == 1:
                    accepted = [await self._dispatcher.accept(envelopes[0])]
                else:
                    accepted = await self._dispatcher.accept_many(envelopes)
                return [{"run_id": one.run_id, "existing": one.existing} for one in accepted]
            case "batch":
                return _batches().dump_python(await self._dispatcher.batches.get(ask["batch_id"]), mode="json")
            case "page":
                given = (ask["batch_id"], RunState(ask["state"]))
                found, cursor = await self._dispatcher.batches.page(*given, limit=ask["limit"], cursor=ask["cursor"])
                return {"runs": [encode_run(run) for run in found], "cursor": cursor}
            case "get":
                return encode_run(await self._dispatcher.runs.get(ask["run_id"]))
            case "wait":
                return encode_run(await self._dispatcher.runs.wait(ask["run_id"], ask["timeout"]))
            case "cancel":
                return encode_run(await self._dispatcher.runs.cancel(ask["run_id"], reason=ask["reason"]))
            case "replay":
                runs = self._dispatcher.runs
                return await runs.replay_run(ask["run_id"], delay=ask["delay"], reason=ask["reason"])
            case _:
                raise KeyError(ask["what"])


def encode_run(run: Run) -> Any:
    """A run as JSON."""
    return _runs().dump_python(run, mode="json")


def decode_run(value: Any) -> Run:
    """The run from what `shown` returned."""
    return _runs().validate_python(value)


def decode_batch(value: Any) -> BatchInfo:
    """The batch in an answer."""
    return _batches().validate_python(value)


@cache
def _runs() -> TypeAdapter[Run]:
    return TypeAdapter(Run)


@cache
def _batches() -> TypeAdapter[BatchInfo]:
    return TypeAdapter(BatchInfo)
