"""Validate, authorize, and send messages to durable runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from actorjobs._admin.context import AdminContext
from actorjobs._codec import TypeCodec, clip
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.routing import current_effect_scope, require_step
from actorjobs._jobs.durable.values import encode_names, message_codec
from actorjobs._jobs.handler.context import running_context
from actorjobs._jobs.options.spec import check_text
from actorjobs._model.durable import MAX_MESSAGE_NAME_LENGTH, EffectKey, RunKey
from actorjobs._model.principal import current_principal
from actorjobs._model.run import Run, new_id
from actorjobs._model.transaction import Transaction, resolve_transaction
from actorjobs._store.durable.inbox import Delivery, Message
from actorjobs._support.clock import seconds
from actorjobs._support.framework_hooks import is_caller_in_atomic_block
from actorjobs._support.text import quote_name
from actorjobs.errors import InvalidOption, RunNotFound

DEFAULT_EXPIRY = timedelta(days=7)
MAX_SENDER_LENGTH = 128


class Outgoing(NamedTuple):
    """The arguments of `Runs.send`."""

    run: str | RunKey
    name: str
    value: Any
    key: str | None
    expires_in: float | timedelta


class MessageSender:
    """The implementation of `Runs.send` and `Runs.send_sync`."""

    def __init__(self, context: AdminContext, resolve: Callable[..., Awaitable[Run]]) -> None:
        services = context.services
        self._inbox = services.store.inbox
        self._guard = services.guard
        self._jobs = services.registry.jobs
        self._events = services.events
        self._audit = context.audit
        self._send = context.send
        self._resolve = resolve
        self._run_sync = context.run_sync

    async def send(self, outgoing: Outgoing, tx: Transaction | None) -> None:
        require_step("Sending a message")
        if tx is not None:
            tx = resolve_transaction(tx)
        try:
            # A merge would lock another run until the caller's transaction ends.
            message = await self._build(outgoing, merge=tx is None and not await is_caller_in_atomic_block())
        except RunNotFound:
            if tx is None:
                raise
            message = await self._build(outgoing, await self._inbox.get_run_in(str(outgoing.run), tx))
        delivery = await (self._send(message) if tx is None else self._inbox.send_in(message, tx))
        if delivery.due is not None and tx is None:
            self._events.due([delivery.due])
        elif delivery.due is not None:
            self._events.due_in(tx, [delivery.due])
        await self._audit.record_message(_describe(message, delivery), message.name, tx)

    def send_sync(self, outgoing: Outgoing, tx: Transaction | None) -> None:
        require_step("Sending a message")
        if tx is None:
            self._run_sync(partial(self.send, outgoing, None))
            return
        tx = resolve_transaction(tx)
        try:
            message = self._run_sync(partial(self._build, outgoing))
        except RunNotFound:
            run = self._inbox.get_run_sync(str(outgoing.run), tx)
            message = self._run_sync(partial(self._build, outgoing, run))
        delivery = self._inbox.send_sync(message, tx)
        if delivery.due is not None:
            self._events.due_in(tx, [delivery.due])
        self._audit.record_message_sync(_describe(message, delivery), message.name, tx)

    async def _build(self, outgoing: Outgoing, run: Run | None = None, *, merge: bool = False) -> Message:
        """Validate, authorize, and encode a message.

        Pass `run` if the caller has dispatched the run but not yet committed it.

        Raises:
            InvalidOption: The job is not durable, or does not declare the message.
        """
        name = check_text(outgoing.name, "the message name", MAX_MESSAGE_NAME_LENGTH)
        key = None if outgoing.key is None else check_text(outgoing.key, "key", 255)
        expires_in = seconds(outgoing.expires_in, "expires_in", positive=True)
        recipient = outgoing.run if isinstance(outgoing.run, RunKey) else str(outgoing.run)
        if run is None and not isinstance(recipient, RunKey):
            run = await self._resolve(recipient, merge=merge)
        definition = await self._authorize(recipient, run)
        if definition is not None and not definition.is_durable:
            raise InvalidOption(
                f"Job {definition.name} cannot receive messages. Annotate its context as ctx: aj.DurableContext."
            )
        declared: Mapping[str, TypeCodec] = {} if definition is None else definition.messages
        if definition is not None and declared and name not in declared:
            raise InvalidOption(
                f"Job {definition.name} does not declare the message {quote_name(name)}. "
                f"Expected one of: {', '.join(declared)}."
            )
        codec = declared.get(name) or message_codec(outgoing.value.__class__)
        value = codec.encode_result(codec.conform(outgoing.value) if declared else outgoing.value)
        if key is None and (scope := current_effect_scope()) is not None:
            key = scope.effect_key("Sending a message", (recipient, name, value.value))[0]
            key = str(EffectKey.parse(key).without_checkpoint())  # Only dispatches need the checkpoint.
        return Message(
            id=new_id(),
            recipient=recipient if run is None else run.id,
            name=name,
            value=value,
            hidden_fields=encode_names(codec.hidden_fields),
            key=key,
            sender=_sender(),
            expires_in=expires_in,
        )

    async def _authorize(self, recipient: str | RunKey, run: Run | None) -> Definition | None:
        """Return the recipient's job if it is known, after applying the policy."""
        guard = self._guard
        if isinstance(recipient, RunKey):
            definition = self._jobs.get(recipient.job)
            run_id = await self._inbox.find_by_key(recipient) if guard.has_policy else None
            if run_id is None:
                await guard.require_on("send", recipient)
                return definition
            recipient = run_id
        run = run or await self._resolve(recipient, merge=False)
        await guard.require_on("read", run)
        await guard.require_on("send", run)
        return self._jobs.get(run.job)


def _sender() -> str | None:
    if (principal := current_principal()) is not None:
        return clip(principal.name, MAX_SENDER_LENGTH)
    handler = running_context()
    return None if handler is None else f"run {handler.run_id}"


def _describe(message: Message, delivery: Delivery) -> str:
    """Describe the recipient for the audit log, which must not contain the run's key."""
    if delivery.run_id is None and isinstance(message.recipient, RunKey):
        return f"a future run of {message.recipient.job}"
    return f"run {delivery.run_id}"
