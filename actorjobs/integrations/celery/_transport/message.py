"""Parse messages in version 2 of Celery's protocol."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any, Final, cast

from celery.app.amqp import AMQP
from celery.utils.saferepr import saferepr
from kombu.serialization import loads
from kombu.utils.json import dumps
from pydantic_core import to_jsonable_python

from actorjobs._support.clock import MAX_DURATION
from actorjobs.errors import PayloadInvalid
from actorjobs.integrations.celery._transport.compression import decompress
from actorjobs.integrations.celery._transport.consumer import Message
from actorjobs.integrations.celery._transport.redis import PUBLISHED_AS

ACCEPTED: Final = {"application/json"}
"""The default content types. Pickle is excluded because it can run arbitrary code."""
_MSGPACK: Final = "application/x-msgpack"

REQUEST_HEADERS: Final = (
    *("root_id", "parent_id", "group", "group_index", "origin", "timelimit", "ignore_result", "eta", "expires"),
    *("shadow", "replaced_task_nesting", "stamped_headers", "stamps"),
)
"""The headers that are copied unchanged into the task's request."""

_REPR_HEADERS: Final = ("argsrepr", "kwargsrepr")

_PROTOCOL_HEADERS: Final = {
    *REQUEST_HEADERS,
    *_REPR_HEADERS,
    *("lang", "task", "id", "retries", "compression", "traceparent", "tracestate", "baggage"),
}
"""The headers that belong to the protocol rather than to the application."""

_IDENTITY_HEADERS: Final = ("task", "retries", "replaced_task_nesting", "eta", "origin")

_CANVAS: Final = {"celery.group", "celery.chord", "celery.chain"}
"""The task names of signatures that combine several tasks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """A call to a Celery task.

    `links` and `chain` run after it succeeds, and `errbacks` after it fails. All three
    hold serialized Celery signatures. `chain` is reversed, so its last item runs next.
    """

    broker: str
    task: str
    id: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    options: Mapping[str, Any]
    """The dispatch options for the run."""
    links: Sequence[Any] = ()
    errbacks: Sequence[Any] = ()
    chain: Sequence[Any] = ()
    chord: Any = None
    """The callback that runs when every task in the group has finished."""
    is_immutable: bool = False
    """Whether the call ignores the previous call's result."""
    queue: str | None = None
    """The Celery queue that delivered the message."""

    @property
    def metadata(self) -> Mapping[str, Any]:
        """The message metadata that is stored with the run."""
        metadata: Mapping[str, Any] = self.options["meta"]["celery"]
        return metadata

    @property
    def needs_celery(self) -> bool:
        """Whether a chord, group or delayed task follows, which requires Celery."""
        following = [*self.links, *self.chain[-1:]]
        return bool(self.chord) or any(signature["task"] in _CANVAS or _has_delay(signature) for signature in following)

    @property
    def celery_continuation(self) -> Mapping[str, Any]:
        """The serialized signatures that `call_task` publishes after the task."""
        following = {"callbacks": self.links, "errbacks": self.errbacks, "chain": self.chain, "chord": self.chord}
        return {"celery_continuation": dumps({name: value for name, value in following.items() if value})}

    @property
    def request(self) -> Any:
        """The JSON description of the call that errbacks receive."""
        return _to_json({**self.metadata, "task": self.task, "args": self.args, "kwargs": self.kwargs})


def accepted_content(app: Any) -> Collection[str]:
    """Return the content types to decode: JSON, plus msgpack if `app` accepts it."""
    if app is not None and {"msgpack", _MSGPACK}.intersection(app.conf.accept_content or ()):
        return {*ACCEPTED, _MSGPACK}
    return ACCEPTED


def is_accepted(app: Any, serializer: str) -> bool:
    """Return `True` if the bridge can decode messages that use this serializer."""
    return serializer == "json" or (serializer == "msgpack" and _MSGPACK in accepted_content(app))


def read_message(message: Message, accept: Collection[str]) -> tuple[Call, str]:
    """Return a message's call and a hash of its content.

    The message's content type must be in `accept`.
    """
    headers = message.headers
    if "task" not in headers:
        raise PayloadInvalid("Expected a Celery protocol 2 message, but the 'task' header is missing.")
    body = decompress(message.body, headers.get("compression"))
    args, kwargs, embed = loads(body, message.content_type, message.content_encoding, accept=accept)
    broker = message.delivery_info["broker"]
    call = Call(
        broker=broker,
        task=headers["task"],
        id=headers["id"],
        args=args,
        kwargs=kwargs,
        options=_dispatch_options(headers, run_priority(message.properties.get("priority"), broker))
        | {"meta": {"celery": _extract_metadata(message, args, kwargs)}},
        links=embed.get("callbacks") or (),
        errbacks=embed.get("errbacks") or (),
        chain=embed.get("chain") or (),
        chord=embed.get("chord"),
        queue=message.delivery_info["queue"],
    )
    # The ID is not unique: retries and `self.replace()` reuse it, and so may the
    # application.
    content = [call.id, *map(headers.get, _IDENTITY_HEADERS), args, kwargs, embed, message.properties.get(PUBLISHED_AS)]
    return call, sha256(repr(content).encode()).hexdigest()


def run_priority(priority: int | None, broker: str) -> int:
    """Convert a Celery priority to a run priority, where 9 is the highest.

    On Redis, Celery's highest priority is 0, so the scale is inverted.
    """
    number = min(max(int(priority or 0), 0), 9)
    return 9 - number if broker.startswith(("redis", "sentinel", "valkey")) else number


def read_signature(signature: Any, parent: Call, *, first: Any = None, chain: Sequence[Any] = ()) -> Call:
    """Return the call for a signature embedded in the message of `parent`.

    `first` is prepended to the arguments unless the signature is immutable.
    """
    celery_options: Mapping[str, Any] = signature.get("options") or {}
    is_immutable = bool(signature.get("immutable"))
    args: Sequence[Any] = signature.get("args") or ()
    if first is not None and not is_immutable:
        args = [first, *args]
    limits = {"timelimit": [celery_options.get("time_limit"), celery_options.get("soft_time_limit")]}
    metadata: dict[str, Any] = {
        "id": celery_options.get("task_id"),
        "reply_to": celery_options.get("reply_to"),
        "group": celery_options.get("group_id"),
        "group_index": celery_options.get("group_index"),
        "root_id": parent.metadata.get("root_id") or parent.id,
        "parent_id": parent.id,
        **limits,
        "ignore_result": celery_options.get("ignore_result"),
        "headers": celery_options.get("headers"),
        **extract_reprs(celery_options),
    }
    priority = run_priority(celery_options.get("priority"), parent.broker)
    return Call(
        broker=parent.broker,
        task=signature["task"],
        id=celery_options.get("task_id") or parent.id,
        args=args,
        kwargs=signature.get("kwargs") or {},
        options=_dispatch_options({**celery_options, **limits}, priority) | {"meta": {"celery": metadata}},
        links=_as_sequence(celery_options.get("link")),
        errbacks=_as_sequence(celery_options.get("link_error")),
        chain=chain,
        chord=celery_options.get("chord"),
        is_immutable=is_immutable,
    )


def _has_delay(signature: Any) -> bool:
    celery_options: Mapping[str, Any] = signature.get("options") or {}
    return bool(celery_options.get("countdown") or celery_options.get("eta"))


def _as_sequence(value: Any) -> Sequence[Any]:
    if isinstance(value, list | tuple):
        return cast("Sequence[Any]", value)
    return [value] if value else []


def _dispatch_options(celery_options: Mapping[str, Any], priority: int) -> dict[str, Any]:
    options: dict[str, Any] = {
        "timeout": time_limit((celery_options.get("timelimit") or (None, None))[0]),
        "priority": priority,
    }
    if celery_options.get("eta"):
        options["run_at"] = parse_datetime(celery_options["eta"])
    if expires := celery_options.get("expires"):
        now = datetime.now(UTC)
        remaining = expires if isinstance(expires, int | float) else (parse_datetime(expires) - now).total_seconds()
        # Celery's expiry is an absolute time, but `expires_in` counts from `run_at`.
        window = remaining - (options.get("run_at", now) - now).total_seconds()
        if "run_at" not in options:
            # An expired message still becomes a run, which then expires.
            options["expires_in"] = min(max(window, 0.001), MAX_DURATION)
            options["delay"] = 0  # The job's own delay would postpone the expiry too.
        elif window <= 0:  # It expires before its ETA, so it must never start.
            options |= {"run_at": now - timedelta(days=1), "expires_in": 1}
        elif window <= MAX_DURATION:
            options["expires_in"] = window
    return options


def extract_continuation(metadata: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the `chord`, `chain`, `callbacks` and `errbacks` of a Celery request."""
    continuation: Mapping[str, Any] = read_json(metadata.get("celery_continuation") or "{}")
    return continuation


def extract_reprs(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `argsrepr` and `kwargsrepr` that are set in headers, options, or metadata."""
    return {name: values[name] for name in _REPR_HEADERS if values.get(name) is not None}


def build_reprs(args: Sequence[Any], kwargs: Mapping[str, Any], amqp: Any = AMQP) -> dict[str, str]:
    """Return Celery's default `argsrepr` and `kwargsrepr`, within the size limits of `amqp`."""
    return {
        "argsrepr": saferepr(tuple(args), amqp.argsrepr_maxsize),
        "kwargsrepr": saferepr(kwargs, amqp.kwargsrepr_maxsize),
    }


def read_json(text: str) -> Any:
    """Decode Celery JSON, including decimals, UUIDs, dates and times."""
    return loads(text, "application/json", "utf-8", accept=ACCEPTED)


def soft_limit(metadata: Mapping[str, Any]) -> float | None:
    """Return the message's soft time limit in seconds, or `None`."""
    return time_limit((metadata.get("timelimit") or (None, None))[1])


def time_limit(seconds: float | None) -> float | None:
    """Convert a Celery time limit (0 means unset) to a timeout of at most a year."""
    return min(seconds, MAX_DURATION) if seconds else None


def parse_datetime(value: str | datetime) -> datetime:
    moment = value if isinstance(value, datetime) else datetime.fromisoformat(value)
    return moment if moment.tzinfo else moment.replace(tzinfo=UTC)


def _extract_metadata(message: Message, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the metadata to store with the run, for `call_task` and for operators."""
    headers = message.headers
    metadata = {name: headers.get(name) for name in ("id", "retries", *REQUEST_HEADERS)}
    # Every message has these headers. Omit the defaults, which only repeat the payload.
    defaults = build_reprs(args, kwargs)
    metadata |= {name: text for name, text in extract_reprs(headers).items() if text != defaults[name]}
    delivery = message.delivery_info
    metadata["delivery"] = delivery["id"]
    metadata["route"] = {name: delivery.get(name) for name in ("exchange", "routing_key")}
    metadata["route"]["priority"] = message.properties.get("priority")
    # RabbitMQ adds `x-death` and similar headers to delayed messages.
    custom_headers = {
        name: value for name, value in headers.items() if name not in _PROTOCOL_HEADERS and "-death" not in name
    }
    return _to_json({**metadata, "reply_to": message.properties.get("reply_to"), "headers": custom_headers})


def _to_json(value: Any) -> Any:
    return to_jsonable_python(value, fallback=str, bytes_mode="base64")
