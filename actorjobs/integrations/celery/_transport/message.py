"""Reads the messages of Celery's protocol 2."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final, cast

from kombu.serialization import loads
from kombu.utils.json import dumps
from pydantic_core import to_jsonable_python

from actorjobs._support.clock import MAX_DURATION
from actorjobs._support.frozen import frozen
from actorjobs.errors import PayloadInvalid
from actorjobs.integrations.celery._transport.compression import unpacked
from actorjobs.integrations.celery._transport.consumer import Message
from actorjobs.integrations.celery._transport.redis import PUBLISHED_AS

ACCEPTED: Final = {"application/json"}
"""Never pickle: reading it would run whatever code the message names."""
_MSGPACK: Final = "application/x-msgpack"

IN_REQUEST: Final = (
    *("root_id", "parent_id", "group", "group_index", "origin", "timelimit", "ignore_result", "eta", "expires"),
    *("shadow", "replaced_task_nesting", "stamped_headers", "stamps"),
)
"""The headers that a task finds in its request as they came."""

_PROTOCOL: Final = {
    *IN_REQUEST,
    *("lang", "task", "id", "retries", "argsrepr", "kwargsrepr", "compression", "traceparent", "tracestate", "baggage"),
}
"""What is in the headers besides those of the application. RabbitMQ adds `x-death` and its like to delayed messages."""

_TELL_APART: Final = ("task", "retries", "replaced_task_nesting", "eta", "origin")

_CANVAS: Final = {"celery.group", "celery.chord", "celery.chain"}
"""The tasks of signatures that stand for several."""


@frozen
class Call:
    """A call of a Celery task. `links` and `chain` follow its success, `errbacks` its failure: each is a signature, as
    Celery writes it. The next step is the last one in `chain`."""

    broker: str
    task: str
    id: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    options: Mapping[str, Any]
    """What it asks of its run, as options of a dispatch."""
    links: Sequence[Any] = ()
    errbacks: Sequence[Any] = ()
    chain: Sequence[Any] = ()
    chord: Any = None
    """What follows when all tasks of its group are done."""
    is_immutable: bool = False
    """Whether it does not take the result of the call before."""
    queue: str | None = None
    """The queue of Celery's from which its message has come."""

    @property
    def metadata(self) -> Mapping[str, Any]:
        """What its run keeps of the message."""
        facts: Mapping[str, Any] = self.options["meta"]["celery"]
        return facts

    @property
    def needs_celery(self) -> bool:
        """Whether only Celery can publish what follows: a chord, a group, or a task with a delay."""
        following = [*self.links, *self.chain[-1:]]
        return bool(self.chord) or any(one["task"] in _CANVAS or _has_delay(one) for one in following)

    @property
    def celery_continuation(self) -> Mapping[str, Any]:
        """What the run keeps for `call_task`, which publishes all that follows."""
        following = {"callbacks": self.links, "errbacks": self.errbacks, "chain": self.chain, "chord": self.chord}
        return {"celery_continuation": dumps({name: value for name, value in following.items() if value})}

    @property
    def request(self) -> Any:
        """What errbacks get to know of it, as JSON."""
        return _plain({**self.metadata, "task": self.task, "args": self.args, "kwargs": self.kwargs})


def accepted_content(app: Any) -> Collection[str]:
    """Return the content types to decode: JSON, and msgpack if the Celery application accepts it."""
    if app is not None and {"msgpack", _MSGPACK}.intersection(app.conf.accept_content or ()):
        return {*ACCEPTED, _MSGPACK}
    return ACCEPTED


def is_accepted(app: Any, serializer: str) -> bool:
    """Return `True` if the bridge decodes the application's messages that use this serializer."""
    return serializer == "json" or (serializer == "msgpack" and _MSGPACK in accepted_content(app))


def read_message(message: Message, accept: Collection[str]) -> tuple[Call, str]:
    """Return the call in a message and a key for its content. The content type must be in `accept`."""
    headers = message.headers
    if "task" not in headers:
        raise PayloadInvalid("this is no message of Celery's protocol 2: its headers name no task")
    body = unpacked(message.body, headers.get("compression"))
    args, kwargs, embed = loads(body, message.content_type, message.content_encoding, accept=accept)
    broker = message.delivery_info["broker"]
    call = Call(
        broker=broker,
        task=headers["task"],
        id=headers["id"],
        args=args,
        kwargs=kwargs,
        options=_options(headers, run_priority(message.properties.get("priority"), broker))
        | {"meta": {"celery": _facts(message)}},
        links=embed.get("callbacks") or (),
        errbacks=embed.get("errbacks") or (),
        chain=embed.get("chain") or (),
        chord=embed.get("chord"),
        queue=message.delivery_info["queue"],
    )
    # The id alone is not enough: retries and `self.replace()` use it again, and so may the application.
    content = [call.id, *map(headers.get, _TELL_APART), args, kwargs, embed, message.properties.get(PUBLISHED_AS)]
    return call, sha256(repr(content).encode()).hexdigest()


def run_priority(priority: int | None, broker: str) -> int:
    """The priority of a run for one of Celery's on this kind of broker. On Redis 0 comes first, here it comes last."""
    number = min(max(int(priority or 0), 0), 9)
    return 9 - number if broker.startswith(("redis", "sentinel", "valkey")) else number


def read_signature(signature: Any, before: Call, *, first: Any = None, chain: Sequence[Any] = ()) -> Call:
    """The call in a signature that is part of the message of another call. `first` comes before its arguments, unless
    it is immutable."""
    asked: Mapping[str, Any] = signature.get("options") or {}
    is_immutable = bool(signature.get("immutable"))
    args = signature.get("args") or ()
    names = {"id": "task_id", "reply_to": "reply_to", "group": "group_id", "group_index": "group_index"}
    facts = {name: asked.get(option) for name, option in names.items()}
    facts |= {"root_id": before.metadata.get("root_id") or before.id, "parent_id": before.id}
    limits = {"timelimit": [asked.get("time_limit"), asked.get("soft_time_limit")]}
    facts |= limits | {"ignore_result": asked.get("ignore_result"), "headers": asked.get("headers")}
    priority = run_priority(asked.get("priority"), before.broker)
    return Call(
        broker=before.broker,
        task=signature["task"],
        id=asked.get("task_id") or before.id,
        args=args if first is None or is_immutable else [first, *args],
        kwargs=signature.get("kwargs") or {},
        options=_options({**asked, **limits}, priority) | {"meta": {"celery": facts}},
        links=_several(asked.get("link")),
        errbacks=_several(asked.get("link_error")),
        chain=chain,
        chord=asked.get("chord"),
        is_immutable=is_immutable,
    )


def _has_delay(signature: Any) -> bool:
    asked: Mapping[str, Any] = signature.get("options") or {}
    return bool(asked.get("countdown") or asked.get("eta"))


def _several(value: Any) -> Sequence[Any]:
    return cast("Sequence[Any]", value) if isinstance(value, list | tuple) else [value] if value else []


def _options(asked: Mapping[str, Any], priority: int) -> dict[str, Any]:
    options: dict[str, Any] = {"timeout": time_limit((asked.get("timelimit") or (None, None))[0]), "priority": priority}
    if asked.get("eta"):
        options["run_at"] = parse_datetime(asked["eta"])
    if expires := asked.get("expires"):
        left = (
            expires
            if isinstance(expires, int | float)
            else (parse_datetime(expires) - datetime.now(UTC)).total_seconds()
        )
        # A run expires after a year at most, which could be before its ETA.
        if left <= MAX_DURATION or "run_at" not in options:
            left = min(left, MAX_DURATION)
            options["expires_in"] = max(left, 0.001)  # what has expired becomes a run that says so
    return options


def extract_continuation(facts: Mapping[str, Any]) -> Mapping[str, Any]:
    """What is left to Celery, as it is in Celery's request: `chord`, `chain`, `callbacks`, `errbacks`."""
    left: Mapping[str, Any] = read_json(facts.get("celery_continuation") or "{}")
    return left


def read_json(text: str) -> Any:
    """What Celery's JSON says, with decimals, UUIDs, dates and times."""
    return loads(text, "application/json", "utf-8", accept=ACCEPTED)


def soft_limit(facts: Mapping[str, Any]) -> float | None:
    """The seconds after which the task gets `SoftTimeLimitExceeded`, if its message says so."""
    return time_limit((facts.get("timelimit") or (None, None))[1])


def time_limit(seconds: float | None) -> float | None:
    """Convert a Celery time limit, where 0 means unset, to a timeout of at most a year."""
    return min(seconds, MAX_DURATION) if seconds else None


def parse_datetime(value: str | datetime) -> datetime:
    moment = value if isinstance(value, datetime) else datetime.fromisoformat(value)
    return moment if moment.tzinfo else moment.replace(tzinfo=UTC)


def _facts(message: Message) -> Any:
    """What a person may want to know of the message later, and the task itself: see `call_task`."""
    headers = message.headers
    facts, delivery = {name: headers.get(name) for name in ("id", "retries", *IN_REQUEST)}, message.delivery_info
    facts |= {"delivery": delivery["id"], "is_trial": delivery["is_canary"]}
    facts["route"] = {name: delivery.get(name) for name in ("exchange", "routing_key")}
    facts["route"]["priority"] = message.properties.get("priority")
    own = {name: value for name, value in headers.items() if name not in _PROTOCOL and "-death" not in name}
    return _plain({**facts, "reply_to": message.properties.get("reply_to"), "headers": own})


def _plain(value: Any) -> Any:
    return to_jsonable_python(value, fallback=str, bytes_mode="base64")
