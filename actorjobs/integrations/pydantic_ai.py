"""Run Pydantic AI agents durably, with each model request and tool call as a step."""

from __future__ import annotations

import re
import secrets
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, is_dataclass, replace
from datetime import timedelta
from functools import partial
from hashlib import sha256
from inspect import CORO_CREATED, getcoroutinestate, iscoroutine
from typing import Any, TypeVar, cast

from pydantic import BaseModel, JsonValue
from pydantic_ai import (
    AgentRunResult,
    DeferredToolRequests,
    DeferredToolResults,
    FallbackExceptionGroup,
    ModelAPIError,
    RunContext,
    UnexpectedModelBehavior,
    durable_exec,
)
from pydantic_ai.capabilities import (
    CapabilityOrdering,
    HandleDeferredToolCalls,
    WrapOutputProcessHandler,
    WrapRunHandler,
)
from pydantic_ai.output import OutputContext

from actorjobs._codec.secret_fields import no_repr_fields
from actorjobs._jobs.dispatch.routing import effect_scope
from actorjobs._jobs.durable.context import BranchGroup, DurableContext, get_journal
from actorjobs._jobs.durable.libraries import borrow_branch, find_branch_context, number_use, qualify, run_branch_sync
from actorjobs._jobs.durable.steps import StepTry
from actorjobs._jobs.handler.context import running_context
from actorjobs._model.durable import StepState
from actorjobs.errors import ContextMissing, Fail, InvalidOption, RetryLater, RunCanceled, StepFailed, describe
from actorjobs.integrations._agents.decisions import Review, find_review_wait
from actorjobs.integrations._agents.deps import snapshot_deps
from actorjobs.integrations._agents.outputs import find_output_codec, list_outputs, record_output, replay_output

__all__ = ["Durability", "run_sync"]

_T = TypeVar("_T")

_MAX_NAME_LENGTH = 120  # The rest of a step's name is left for `ctx.scope`.
_MAX_RETRY_AFTER_SECONDS = 3600
_TOOL_STEP = re.compile(r"tool\.(\d+):")


class Durability(durable_exec.BaseDurabilityCapability[Any]):
    """A Pydantic AI capability that records model requests and tool calls as steps.

    The agent needs a `name`, which prefixes its steps. To run it more than once in a
    handler, give each agent run its own `ctx.scope`. The optional keyword arguments
    `event_stream_handler`, `models`, and `name` are those of Pydantic AI's
    `BaseDurabilityCapability`.

    In a durable handler, the agent raises `StepFailed` when a step has no tries left. In
    any other handler, it raises `Fail`. Inside a step, or outside a handler, the
    capability records nothing. See docs/integrations/pydantic-ai.md.

    Example:
        ```python
        agent = Agent("test", name="support", capabilities=[Durability()])


        @aj.job("support:answer")
        async def answer(ctx: aj.DurableContext, question: str) -> str:
            return (await agent.run(question)).output
        ```
    """

    engine_spec = durable_exec.DurabilityEngineSpec(
        engine_name="actorjobs",
        durable_unit_noun="step",
        durable_container_noun="durable handler",
        codec=durable_exec.JSON_CODEC,
        serialization_failure=lambda error: Fail(f"Expected a result that can be stored as JSON. {error}"),
        toolset_lifecycles={"function": "enter-always", "mcp": "enter-in-durable-unit", "dynamic": "enter-never"},
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
    )

    @property
    def in_durable_context(self) -> bool:
        """Whether the caller is in a durable handler, but not in a step."""
        return find_branch_context() is not None

    def get_durable_operation_backend(self) -> durable_exec.DurableOperationBackend[None]:
        """Return the backend that runs operations as steps."""
        config = durable_exec.RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        return _Backend(self.name, config)

    def get_default_run_id(self) -> str | None:
        """Return an ID for the agent run that is the same in every attempt."""
        ctx = self._check_handler()
        if ctx is None:
            return None
        get_journal(ctx).enter(self.name)  # Unlike `wrap_run`, this hook runs in the caller's task.
        return str(ctx.uuid(f"{self.name}__run"))

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """Return a conversation ID that is the same in every attempt."""
        return durable_exec.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    async def wrap_run(self, ctx: RunContext[Any], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        """Run the agent with its operations as branches of the handler."""
        job = self._check_handler()
        if job is None:
            return await super().wrap_run(ctx, handler=handler)
        async with borrow_branch(job, self.name) as group:
            run = _AgentRun(job, group, ctx.deps, find_review_wait(ctx))
            run.load(self.name)
            token = _agent_run.set(run)
            try:
                with durable_exec.replay_scope():
                    return await super().wrap_run(ctx, handler=handler)
            finally:
                _agent_run.reset(token)

    async def on_run_error(self, ctx: RunContext[Any], *, error: BaseException) -> AgentRunResult[Any]:
        """Raise the agent's error, and prevent retries that would only replay it."""
        if isinstance(error, _ModelFailed):
            raise cast("StepFailed", error.__cause__) from None
        job = find_branch_context()
        if job is not None and (durable_exec.is_non_retryable(error) or isinstance(error, FallbackExceptionGroup)):
            run = _agent_run.get()
            step = run.retry_step if run is not None and isinstance(error, UnexpectedModelBehavior) else None
            get_journal(job).forbid_retry(error, step)  # Unlike `Fail`, this lets the handler catch it by its class.
        raise error

    async def wrap_output_process(
        self, ctx: RunContext[Any], *, output_context: OutputContext, output: Any, handler: WrapOutputProcessHandler
    ) -> Any:
        """Run an output function as a step."""
        job = find_branch_context()
        if job is None or not output_context.has_function or ctx.partial_output:
            return await handler(output)
        returns = find_output_codec(ctx, output_context.function_name)
        call = partial(record_output, partial(handler, output), returns)
        label = "text" if output_context.tool_call is None else output_context.tool_call.tool_call_id
        name = f"{self.name}__output.{_count_requests()}:{label}"
        outcome = await _perform(name, lambda job, name: job.step(name, _call_tool, call))
        return replay_output(outcome, returns, get_journal(job).gate)

    def get_ordering(self) -> CapabilityOrdering:
        """Return an ordering that follows the handlers of deferred tool calls."""
        ordering = super().get_ordering()
        return replace(ordering, wrapped_by=(*ordering.wrapped_by, HandleDeferredToolCalls))

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Wait for the decisions that a handler has asked for."""
        run = _agent_run.get()
        if run is None or run.review is None:
            return None
        review = run.review
        run.review = None
        once = DeferredToolRequests in list_outputs(ctx)  # Such an agent returns the undecided calls.
        return await _perform(f"{self.name}__review", lambda job, _: review.collect(job, requests, once=once))

    def external_event_waiter(self) -> durable_exec.ExternalEventWaiter:
        """Return the waiter that suspends the run until it receives a message."""
        return _Waiter(self.name)

    async def durable_sleep(self, seconds: float) -> None:
        """Suspend the run for a delay, such as between polls of a background response."""
        await _perform(f"{self.name}__delay", lambda ctx, name: ctx.sleep(name, seconds))

    def _check_handler(self) -> DurableContext[Any] | None:
        ctx = find_branch_context()
        if ctx is not None and not get_journal(ctx).can_await:
            get_journal(ctx).gate.reject(
                f"Agent {self.name!r} must run on the worker's event loop, but a def handler has started it on another "
                "loop. Use run_sync(agent.run(...)) from actorjobs.integrations.pydantic_ai."
            )
        running = running_context()
        if effect_scope.get() is None and running is not None:
            raise Fail(
                f"Agent {self.name!r} expected a durable handler, but job {running.job!r} is not durable. "
                "Add the parameter `ctx: aj.DurableContext`, or derive the class from aj.DurableJob."
            )
        return ctx


def run_sync(work: Coroutine[Any, Any, _T], /) -> _T:
    """Run an agent from a durable `def` handler, and block until it has finished.

    `Agent.run_sync` starts an event loop in the handler's thread, where tools could not
    use the context or the worker's connections. This function uses the worker's loop.

    Args:
        work: The coroutine that `agent.run(...)` returns.

    Returns:
        The result of `work`. Its exceptions propagate.

    Raises:
        ContextMissing: The caller is not a durable `def` handler, or is inside a step.
        InvalidOption: `work` is not a coroutine.
    """
    if not iscoroutine(cast("object", work)):
        raise InvalidOption(f"Expected a coroutine, got {describe(work)}. Use run_sync(agent.run(...)).")
    ctx = find_branch_context()
    try:
        if ctx is None or get_journal(ctx).can_await:
            raise ContextMissing(
                "run_sync() must be called between the steps of a def handler that takes `ctx: aj.DurableContext`. "
                "Elsewhere, use `await agent.run(...)` or agent.run_sync(...)."
            )
        return run_branch_sync(ctx, "run_sync", work)
    finally:
        if getcoroutinestate(work) == CORO_CREATED:
            work.close()


@dataclass
class _AgentRun:
    ctx: DurableContext[Any]
    group: BranchGroup
    deps: object
    review_wait: str | None
    uses: Counter[str] = field(default_factory=Counter[str])
    running: set[str] = field(default_factory=set[str])
    cancellation: RunCanceled | None = None
    has_new_response: bool = False
    """Whether this attempt has called the model, so that no later call can be recorded yet."""
    requests: int = 0
    review: Review | None = None
    retry_step: str | None = None
    """The latest model request, or the tool call that has rejected its response."""
    unreached: defaultdict[int, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The recorded tool calls that the agent has yet to replay, by request number."""

    def load(self, agent: str) -> None:
        """Find the agent's recorded tool calls."""
        journal = get_journal(self.ctx)
        prefix = qualify(self.ctx, f"{agent}__")
        for name in (name for name in journal.entries if name.startswith(prefix)):
            if (match := _TOOL_STEP.match(name, len(prefix))) and journal.entries[name].state == StepState.DONE:
                self.unreached[int(match[1])].add(name)

    def start_request(self) -> None:
        """Count a model request, unless its history would omit a recorded tool call."""
        if skipped := self.unreached[self.requests]:
            get_journal(self.ctx).gate.reject(
                f"The agent has skipped the recorded tool call {min(skipped)!r}, so the model could repeat it. "
                "Restore the tool's name and parameters, and retry the run."
            )
        self.requests += 1


_agent_run: ContextVar[_AgentRun | None] = ContextVar("actorjobs_agent_run", default=None)


def _count_requests() -> int:
    run = _agent_run.get()
    return 0 if run is None else run.requests


async def _perform(name: str, operation: Callable[[DurableContext[Any], str], Awaitable[_T]]) -> _T:
    """Run an operation as a branch, and number the repeated uses of its name."""
    ctx = find_branch_context()
    assert ctx is not None
    if len(name) > _MAX_NAME_LENGTH or "#" in name or not name.isprintable():  # The model chooses part of the name.
        name = f"{ascii(name)[1:-1][:100]}~{sha256(ascii(name).encode()).hexdigest()[:16]}"

    async def start(numbered: str) -> _T:
        return await operation(ctx, numbered)

    run = _agent_run.get()
    if run is None or run.ctx is not ctx:  # Other capabilities have hooks before and after `wrap_run`.
        async with borrow_branch(ctx, name) as group:
            return await group.run(start(number_use(ctx, f"{name}:outer")))
    if run.cancellation is not None:  # A new branch would not receive the cancellation again.
        raise run.cancellation
    if name in run.running:
        get_journal(ctx).gate.reject(
            f"{name!r} is used twice concurrently, which could swap the results when the run resumes. "
            "Await these calls one at a time."
        )
    run.uses[name] += 1
    run.running.add(name)
    try:
        return await run.group.run(start(name if run.uses[name] == 1 else f"{name}#{run.uses[name]}"))
    except RunCanceled as error:
        run.cancellation = error
        raise
    finally:
        run.running.remove(name)


def _check_replay(name: str) -> None:
    """Reject a recorded approval that belongs to another model response."""
    run = _agent_run.get()
    if run is not None and run.has_new_response:
        get_journal(run.ctx).gate.reject(
            f"{name!r} was recorded for an earlier model response, but the model has been called again, probably "
            "because a deploy added a request. Restore the agent's configuration before you retry the run."
        )


def _find_hidden_fields(value: Any) -> Iterator[str]:
    """Yield the names of the fields with `repr=False` in an application's values."""
    children: Iterable[Any] = ()
    if isinstance(value, BaseModel) or (is_dataclass(value) and not isinstance(value, type)):
        if not type(value).__module__.startswith("pydantic_ai."):
            yield from no_repr_fields(type(value))
        children = getattr(value, "__dict__", {}).values()
    elif isinstance(value, dict):
        children = cast("dict[object, object]", value).values()
    elif isinstance(value, list | tuple):
        children = cast("Iterable[Any]", value)
    for child in children:
        yield from _find_hidden_fields(child)


class _Identity(durable_exec.CacheIdentity[Any]):
    """The labels that distinguish concurrent operations, whose order varies by attempt."""

    def project(self, params: Any) -> tuple[object, ...]:
        if isinstance(params, durable_exec.EventStreamHandlerParams):
            return params.event.event_kind, getattr(params.event, "tool_call_id", None)
        ctx = getattr(params, "ctx", None) or getattr(params, "run_context", None)
        return () if ctx is None else (ctx.tool_call_id,)


class _ModelFailed(ModelAPIError):
    """A model request's `StepFailed`, in the form that `ModelFallback` handles."""


class _Backend(durable_exec.JournalCallableOperationBackend[None]):
    def __init__(self, agent: str, config: durable_exec.DurableOperationConfig[None]) -> None:
        super().__init__(agent_name=agent, config=config)
        self._agent = agent

    def _name_step(self, operation_id: durable_exec.DurableOperationId, default: str) -> str:
        """Return a name that survives a change of model or toolset."""
        names: dict[type, str] = {
            durable_exec.ModelRequestId: "model.request",
            durable_exec.ModelCancelSuspendedResponseId: "model.cancel_suspended_response",
            durable_exec.ModelCompactMessagesId: "model.compact_messages",
            durable_exec.ModelCountTokensId: "model.count_tokens",
            durable_exec.ToolsetCallToolId: f"tool.{_count_requests()}",
            durable_exec.ToolsetValidateToolArgumentsId: f"validate_args.{_count_requests()}",
        }
        # Toolsets list their tools concurrently, so those steps keep the toolset's ID. They have no effects.
        return f"{self._agent}__{names[type(operation_id)]}" if type(operation_id) in names else default

    def bind(
        self, operation: durable_exec.DurableOperation[Any, Any, Any]
    ) -> durable_exec.BoundDurableOperation[Any, Any, Any]:
        async def handler(params: Any) -> Any:
            result = await operation.handler(params)
            # The step receives only JSON, which no longer shows which fields are secret.
            if isinstance(current := effect_scope.get(), StepTry):
                current.hidden_fields |= frozenset(_find_hidden_fields(result))
            return result

        return super().bind(replace(operation, handler=handler, cache_identity=_Identity()))

    def execution_attempt(self) -> int:
        current = effect_scope.get()
        return current.journal.ctx.attempt + current.entry.failures if isinstance(current, StepTry) else 1

    async def execute(
        self,
        *,
        operation_id: durable_exec.DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        config: None,
    ) -> object:
        if isinstance(effect_scope.get(), StepTry):  # The enclosing step records the result.
            return await body()
        run = _agent_run.get()
        is_request = isinstance(operation_id, durable_exec.ModelRequestId)
        is_tool = isinstance(operation_id, durable_exec.ToolsetCallToolId)
        has_executed = False

        def call() -> Awaitable[object]:
            nonlocal has_executed
            has_executed = True
            return body()

        async def run_step(ctx: DurableContext[Any], name: str) -> Any:
            result = await ctx.step(name, _call_tool if is_tool else _classify_errors, call)
            if run is not None:
                run.unreached[run.requests].discard(qualify(ctx, name))
                run.has_new_response |= is_request and has_executed
                if is_request or (is_tool and result.get("kind") == "model_retry"):
                    run.retry_step = qualify(ctx, name)
            return result

        if run is not None and is_request:
            run.start_request()
        labels = (self._name_step(operation_id, name), *cache_key)
        try:
            return await _perform(":".join(str(label) for label in labels if label), run_step)
        except StepFailed as error:
            if isinstance(operation_id, durable_exec.ModelRequestId) and error.matches(ModelAPIError):
                raise _ModelFailed(operation_id.model_name, str(error)) from error
            raise
        finally:
            durable_exec.record_durable_unit(executed=has_executed)


async def _call_tool(body: Callable[[], Awaitable[object]]) -> Any:
    """Call a tool or an output function, and reject any change to `deps`."""
    run = _agent_run.get()
    deps = None if run is None else run.deps
    before = snapshot_deps(deps)
    try:
        return await _classify_errors(body)
    finally:
        if snapshot_deps(deps) != before:
            current = cast("StepTry", effect_scope.get())
            current.journal.gate.reject(
                f"The agent's deps changed during step {current.step.name!r}, and the change would be lost when the "
                "run resumes. Return the data from the tool, or store it in a database. Keep a cache or other shared "
                "state in an attribute whose name starts with an underscore."
            )


async def _classify_errors(body: Callable[..., Awaitable[object]], *args: object) -> Any:
    try:
        return await body(*args)
    except Exception as error:
        message = f"{type(error).__name__}: {error}"
        if durable_exec.is_non_retryable(error):
            raise Fail(message) from error
        current = cast("StepTry", effect_scope.get())
        delay = durable_exec.model_error_retry_after(error, maximum=_MAX_RETRY_AFTER_SECONDS)
        if delay and current.retry.allows(error) and not current.journal.ctx.is_last_attempt:
            raise RetryLater(delay, message) from error
        raise


@dataclass
class _Waiter(durable_exec.ExternalEventWaiter):
    agent: str

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None
    ) -> JsonValue:
        run = _agent_run.get()
        is_review = run is not None and name == run.review_wait

        async def ask_and_wait(ctx: DurableContext[Any], name: str) -> Any:
            journal = get_journal(ctx)
            if journal.options.definition is not None and journal.options.definition.messages:
                journal.gate.reject(
                    f"{name!r} waits for a message with a generated name, but job {ctx.job!r} accepts only declared "
                    "messages. Remove messages=, or run the agent in a child run."
                )
            # Each wait has its own message name, so a late or repeated answer cannot approve another call.
            new_message = f"answer-{secrets.token_hex(16)}"
            message = await ctx.step(f"{name}.token", _echo, new_message)
            if message != new_message:
                _check_replay(name)
            answer = await ctx.step(f"{name}.ask", _classify_errors, ask, f"{ctx.run_id}/{message}")
            if answer is not None:
                return answer
            if run is not None and is_review:
                run.review = Review(name, message, timeout)
                return {}
            received = await ctx.wait_any(name, message, timeout=timeout)
            if received is None:
                raise durable_exec.ExternalEventError(f"The wait timed out after {timeout}.")
            return received.value

        return cast("JsonValue", await _perform(f"{self.agent}__{name}", ask_and_wait))


async def _echo(value: str) -> str:
    return value
