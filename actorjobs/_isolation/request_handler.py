"""Serve the requests that a handler in a child process sends to its worker."""

# This module serves the private methods that a child's `Batch` and `RunHandle` call.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Sequence
from contextvars import copy_context
from typing import Any

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.dispatch import check_envelope
from actorjobs._engine.executor import restart_actors
from actorjobs._engine.outcome import CallResult
from actorjobs._engine.services import Services
from actorjobs._isolation.durable import JournalServer
from actorjobs._isolation.messages import Message, to_json
from actorjobs._jobs.dispatch.batch import BatchDispatcher
from actorjobs._jobs.durable.context import DurableContext, get_journal
from actorjobs._jobs.handler.context import get_internals
from actorjobs._jobs.handler.logs import RawLine
from actorjobs._jobs.middleware import has_applied_middleware
from actorjobs._jobs.own_work import marking_own_work
from actorjobs._model.run import Accepted, Envelope, RunState
from actorjobs._model.streams import Source
from actorjobs.errors import ProcessDied


class RequestHandler:
    """The worker's handler for the requests of one attempt.

    It uses the same context and dispatcher that the attempt would have in this process.
    `variables` holds the attempt's context variables, so that requests run under its
    tenant.
    """

    def __init__(self, attempt: RunningAttempt, dispatcher: BatchDispatcher, services: Services) -> None:
        self.attempt = attempt
        self.variables = copy_context()
        self.members = [RequestHandler(member, dispatcher, services) for member in attempt.members]
        self._ctx = ctx = attempt.ctx
        self._backend = get_internals(ctx).backend
        self._dispatcher = dispatcher
        self._services = services
        self._journal = JournalServer(get_journal(ctx)) if isinstance(ctx, DurableContext) else None

    def route(self, message: Message) -> RequestHandler:
        """Return the handler of the chunk member that a message is for, or this handler."""
        member: int | None = message.get("member")
        return self if member is None else self.members[member]

    async def handle_crash(self, error: ProcessDied) -> CallResult:
        """Return the attempt's result after the death of its child. A running step takes the failure."""
        result = None if self._journal is None else await self._journal.record_crash(error)
        return result or error

    def keep_line(self, fields: Sequence[Any]) -> None:
        """Add a line from the child to the attempt's log."""
        if (sink := get_internals(self._ctx).log_sink) is not None:
            sink.append(RawLine(float(fields[0]), *map(str, fields[1:])))

    async def handle(self, request: Message) -> Any:
        """Perform a request, and return its result as a JSON value.

        Errors from the underlying call propagate unchanged.

        Raises:
            KeyError: The request's method is unknown.
        """
        with marking_own_work(request.get("is_own_work", False)):
            return await self._perform(request)

    async def _perform(self, request: Message) -> Any:
        match request["method"]:
            case "progress":
                return await self._ctx.progress(request["fraction"], request["message"])
            case "checkpoint":
                return await self._ctx.checkpoint(**request["state"])
            case "write_stream":
                return await self._backend.write_stream(Source(*request["source"]), request["text"])
            case "seal_stream":
                return await self._backend.seal_stream(Source(*request["source"]), request["checkpoint"])
            case "journal" if self._journal is not None:
                return await self._journal.handle(request)
            case "restart_actors":
                return await restart_actors(self._services, self.attempt)
            case "accept":
                if request["trace"] is not None:
                    self._services.tracer.attach_context(request["trace"])
                envelopes = [Envelope.model_validate(data) for data in request["envelopes"]]
                return [to_json(result) for result in await self._submit(envelopes)]
            case "batch":
                return to_json(await self._dispatcher.batches.get(request["batch_id"]))
            case "tree":
                return await self._dispatcher.batches._list_tree(request["batch_id"])
            case "page":
                page, cursor = await self._dispatcher.batches._page(
                    request["batch_id"],
                    RunState(request["state"]),
                    limit=request["limit"],
                    cursor=request["cursor"],
                    intermediate=request["intermediate"],
                )
                return {"runs": [to_json(run) for run in page], "cursor": cursor}
            case "get":
                return to_json(await self._dispatcher.runs.get(request["run_id"]))
            case "current":
                return to_json(await self._dispatcher.runs.current(request["run_id"]))
            case "get_progress":
                return await self._dispatcher.runs.progress(request["run_id"])
            case "wait":
                return to_json(await self._dispatcher.runs.wait(request["run_id"], request["timeout"]))
            case "cancel":
                options = {name: request[name] for name in ("reason", "children", "force")}
                return to_json(await self._dispatcher.runs.cancel(request["run_id"], **options))
            case "replay":
                options = {name: request[name] for name in ("delay", "reason", "again", "force")}
                return await self._dispatcher.runs._replay_for_handle(request["run_id"], **options)
            case _:
                raise KeyError(request["method"])

    async def _submit(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
        has_applied_middleware.set(True)  # Each request has its own context.
        batch = self._ctx.batch
        if batch is not None and all(envelope.batch == batch.id for envelope in envelopes):
            return await batch._submit_many(envelopes)
        if len(envelopes) != 1:
            return await self._dispatcher._submit_many(envelopes)
        if self._services.hooks.dispatch_middleware:  # It may have changed the payload.
            check_envelope(envelopes[0], self._services.registry)
        return [await self._dispatcher._submit(envelopes[0])]
