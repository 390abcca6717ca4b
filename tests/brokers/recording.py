"""A scripted AMQP peer that records the frames of the real driver, without a socket.

It replaces `asyncio.open_connection`, so aio-pika and aiormq run unchanged. It produces
orders of events that a real server cannot produce on demand. It has no exchanges, TTLs,
or policies, so the tests on real servers remain the authority on RabbitMQ's behavior.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal, TypeVar

import pamqp.frame
from pamqp.body import ContentBody
from pamqp.commands import Basic, Confirm, Exchange, Queue
from pamqp.commands import Channel as ChannelFrames
from pamqp.commands import Connection as ConnectionFrames
from pamqp.header import ContentHeader, ProtocolHeader
from pamqp.heartbeat import Heartbeat

F = TypeVar("F")

VERSION = "4.1.0"
ACCESS_REFUSED = 403
NOT_FOUND = 404
RESOURCE_LOCKED = 405
PRECONDITION_FAILED = 406
NOT_ALLOWED = 530

Reply = Literal["ack", "nack", "return", "refuse", "disconnect", "withhold"]
"""A response to a publish."""

_PLAIN_REPLIES: dict[type, Callable[[], object]] = {
    Exchange.Declare: Exchange.DeclareOk,
    Exchange.Bind: Exchange.BindOk,
    Exchange.Delete: Exchange.DeleteOk,
    Queue.Bind: Queue.BindOk,
    Queue.Delete: lambda: Queue.DeleteOk(0),
    ChannelFrames.Open: ChannelFrames.OpenOk,
}


@dataclass(eq=False)
class Message:
    """A message in a queue. Only `basic.get` takes a requeued message again."""

    body: bytes
    properties: Basic.Properties
    exchange: str = ""
    routing_key: str = ""
    redelivered: bool = False
    state: Literal["ready", "held", "acknowledged", "rejected", "requeued"] = "ready"
    consumer_tag: str | None = None


@dataclass(eq=False)
class Publish:
    """A message that the client has published."""

    channel: Channel
    number: int
    exchange: str
    routing_key: str
    mandatory: bool
    properties: Basic.Properties = field(default_factory=Basic.Properties)
    body: bytes = b""

    def reply(self, reply: Reply) -> None:
        channel = self.channel
        if reply == "refuse":
            channel.close(ACCESS_REFUSED, "ACCESS_REFUSED - access to exchange 'amq.default' refused")
        elif reply == "disconnect":
            channel.link.close()
        elif reply == "return" and self.mandatory:
            returned = Basic.Return(312, "NO_ROUTE", self.exchange, self.routing_key)
            channel.send_content(returned, self.properties, self.body)
        if channel.has_confirms and reply in ("ack", "return"):
            channel.send(Basic.Ack(self.number))
        elif channel.has_confirms and reply == "nack":
            channel.send(Basic.Nack(self.number))


class RecordingBroker:
    """The frames that all connections have sent, and the script for the replies."""

    def __init__(self) -> None:
        self.links: list[Link] = []
        self.requests: list[Any] = []
        self.published: list[Publish] = []
        self.unknown_tags: list[int] = []
        """The delivery tags that were settled twice, or on the wrong channel."""
        self.queues = defaultdict[str, list[Message]](list)
        self.depths: dict[str, int] = {}
        """The depths to report in place of the actual ones."""
        self.other_consumers = Counter[str]()
        self.replies: list[Reply] = []
        """The responses to the next publishes that await a confirm."""
        self.default_reply: Reply = "ack"
        self.stores_published = False
        """Whether a publish to the default exchange adds a message to its queue."""
        self.refusals: dict[tuple[type, str], tuple[int, str]] = {}
        self.connect_errors: dict[str, Exception] = {}
        """The error that connecting raises, by host."""
        self.handshake_refusals: dict[type, tuple[int, str]] = {}
        self.ignored: set[type] = set()
        """The types of frame that get no reply."""

    async def open_connection(self, host: str, port: int, **_options: object) -> tuple[asyncio.StreamReader, Link]:
        if host in self.connect_errors:
            raise self.connect_errors[host]
        link = Link(self, f"{host}:{port}")
        self.links.append(link)
        return link.reader, link

    @property
    def open_links(self) -> list[Link]:
        return [link for link in self.links if not link.is_closing()]

    @property
    def open_channels(self) -> list[Channel]:
        return [channel for link in self.open_links for channel in link.channels.values() if channel.is_open]

    def link(self, role: str) -> Link:
        """Return the open connection with this role, such as `publish`."""
        [link] = [link for link in self.open_links if link.name.startswith(f"actorjobs:{role}:")]
        return link

    def consuming_channel(self, queue: str) -> Channel:
        [channel] = [channel for channel in self.open_channels if channel.queue == queue]
        return channel

    def prefetch_counts(self, queue: str) -> list[int]:
        """Return the prefetch count of each of the queue's consumers."""
        channels = [channel for channel in self.open_channels if channel.queue == queue]
        return [prefetch for channel in channels for prefetch in channel.consumers.values()]

    def sent(self, frame_type: type[F]) -> list[F]:
        return [frame for frame in self.requests if isinstance(frame, frame_type)]

    def published_to(self, queue: str) -> list[Publish]:
        return [publish for publish in self.published if publish.routing_key == queue]

    def depth(self, queue: str) -> int:
        return self.depths.get(queue, len(self.waiting(queue)))

    def waiting(self, queue: str) -> list[Message]:
        return [message for message in self.queues[queue] if message.state in ("ready", "requeued")]

    def put(self, queue: str, *messages: Message) -> None:
        """Append messages to a queue, and deliver as many as the prefetch count allows."""
        self.queues[queue] += messages
        for channel in self.open_channels:
            channel.fill_prefetch_window()

    def refuse(self, frame_type: type, name: str, code: int, text: str = "refused") -> None:
        """Close the channel of each such request for a queue or an exchange."""
        self.refusals[frame_type, name] = (code, text)


class Link:
    """The broker's end of a connection, which is also the driver's stream writer."""

    def __init__(self, broker: RecordingBroker, address: str) -> None:
        self.broker = broker
        self.address = address
        self.name = ""
        self.tuning: ConnectionFrames.TuneOk | None = None
        self.reader = asyncio.StreamReader()
        self.channels: dict[int, Channel] = {}
        self.transport = self
        self.is_writable = asyncio.Event()
        """An event that a test clears to stand for a full socket buffer."""
        self.is_writable.set()
        self._is_closed = False

    def send(self, frame: Any, channel: int = 0) -> None:
        if not self._is_closed:
            self.reader.feed_data(pamqp.frame.marshal(frame, channel))

    def block(self) -> None:
        self.send(ConnectionFrames.Blocked("low on memory"))

    def unblock(self) -> None:
        self.send(ConnectionFrames.Unblocked())

    def fail(self, code: int, text: str) -> None:
        self.send(ConnectionFrames.Close(code, text, 0, 0))

    def write(self, data: bytes) -> None:
        while data and not self._is_closed:
            size, number, frame = pamqp.frame.unmarshal(data)
            data = data[size:]
            self.broker.requests.append(frame)
            if type(frame) in self.broker.ignored:
                continue
            if isinstance(frame, ChannelFrames.Open):
                self.channels[number] = Channel(self, number)
            if number:
                self.channels[number].receive(frame)
            else:
                self._receive(frame)

    def _receive(self, frame: Any) -> None:
        if type(frame) in self.broker.handshake_refusals:
            self.fail(*self.broker.handshake_refusals[type(frame)])
            return
        match frame:
            case ProtocolHeader():
                capabilities = {"publisher_confirms": True, "basic.nack": True}
                properties: Any = {"version": VERSION, "capabilities": capabilities}
                self.send(ConnectionFrames.Start(server_properties=properties))
            case ConnectionFrames.StartOk():
                self.name = str(frame.client_properties.get("connection_name"))
                self.send(ConnectionFrames.Tune(channel_max=2047, frame_max=131_072))
            case ConnectionFrames.TuneOk():
                self.tuning = frame
            case ConnectionFrames.Open():
                self.send(ConnectionFrames.OpenOk())
            case ConnectionFrames.Close():
                self.send(ConnectionFrames.CloseOk())
            case Heartbeat():
                self.send(frame)

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self.reader.feed_eof()
        for channel in self.channels.values():
            channel.discard()

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def can_write_eof(self) -> bool:
        return False

    async def drain(self) -> None:
        await self.is_writable.wait()

    async def wait_closed(self) -> None:
        pass


class Channel:
    """The broker's end of a channel."""

    def __init__(self, link: Link, number: int) -> None:
        self.link = link
        self.is_open = True
        self.has_confirms = False
        self.queue: str | None = None
        self.consumers: dict[str, int] = {}
        """The prefetch count of each consumer, by tag."""
        self._broker = link.broker
        self._number = number
        self._prefetch = 0
        self._last_tag = 0
        self._held: dict[int, Message] = {}
        self._publishes: list[Publish] = []
        self._body_size = 0

    def send(self, frame: Any) -> None:
        self.link.send(frame, self._number)

    def send_content(self, frame: Any, properties: Basic.Properties, body: bytes) -> None:
        self.send(frame)
        self.send(ContentHeader(body_size=len(body), properties=properties))
        if body:
            self.send(ContentBody(body))

    def deliver(self, message: Message, consumer_tag: str) -> None:
        """Deliver a message, even if the consumer is canceled or has no room."""
        message.consumer_tag = consumer_tag
        tag = self._hold(message)
        frame = Basic.Deliver(consumer_tag, tag, message.redelivered, message.exchange, message.routing_key)
        self.send_content(frame, message.properties, message.body)

    def fill_prefetch_window(self) -> None:
        if self.queue is None or not self.consumers:
            return
        consumer_tag, prefetch = list(self.consumers.items())[-1]
        held = sum(message.consumer_tag == consumer_tag for message in self._held.values())
        ready = [message for message in self._broker.queues[self.queue] if message.state == "ready"]
        for message in ready[: max(prefetch - held, 0)]:
            self.deliver(message, consumer_tag)

    def cancel_consumers(self) -> None:
        """Cancel the consumers, as RabbitMQ does when their queue is deleted."""
        for tag in self.consumers:
            self.send(Basic.Cancel(tag, nowait=True))
        self.consumers.clear()

    def close(self, code: int, text: str) -> None:
        self.send(ChannelFrames.Close(code, text, 0, 0))
        self.discard()

    def discard(self) -> None:
        self.is_open = False
        for message in self._held.values():
            message.state = "requeued"
            message.redelivered = True
        self._held.clear()

    def receive(self, frame: Any) -> None:
        if not self.is_open:
            return
        name = getattr(frame, "queue", None) or getattr(frame, "exchange", "")
        refusal = self._broker.refusals.get((type(frame), name))
        # A passive declaration does not compare arguments.
        is_exempt = getattr(frame, "passive", False) and refusal is not None and refusal[0] == PRECONDITION_FAILED
        if refusal is not None and not is_exempt:
            self.close(*refusal)
            return
        reply = self._handle(frame)
        if reply is not None and not getattr(frame, "nowait", False):
            self.send(reply)
        if isinstance(frame, Basic.Consume | Basic.Ack | Basic.Reject):
            self.fill_prefetch_window()

    def _handle(self, frame: Any) -> object:
        """Apply a frame, and return the reply."""
        broker = self._broker
        match frame:
            case ChannelFrames.Close():
                self.discard()
                return ChannelFrames.CloseOk()
            case Confirm.Select():
                self.has_confirms = True
                return Confirm.SelectOk()
            case Queue.Declare(queue=queue):
                consumers = len(broker.prefetch_counts(queue)) + broker.other_consumers[queue]
                return Queue.DeclareOk(queue, broker.depth(queue), consumers)
            case Basic.Qos():
                self._prefetch = frame.prefetch_count
                return Basic.QosOk()
            case Basic.Consume():
                self.queue = frame.queue
                self.consumers[frame.consumer_tag] = self._prefetch
                return Basic.ConsumeOk(frame.consumer_tag)
            case Basic.Cancel():
                self.consumers.pop(frame.consumer_tag, None)
                return Basic.CancelOk(frame.consumer_tag)
            case Basic.Get():
                self._get(frame.queue)
            case Basic.Ack() | Basic.Reject() | Basic.Nack():
                self._settle(frame)
            case Basic.Publish() | ContentHeader() | ContentBody():
                self._receive_content(frame)
            case _:
                return _PLAIN_REPLIES[type(frame)]()
        return None

    def _hold(self, message: Message) -> int:
        self._last_tag += 1
        self._held[self._last_tag] = message
        message.state = "held"
        return self._last_tag

    def _get(self, queue: str) -> None:
        waiting = self._broker.waiting(queue)
        if not waiting:
            self.send(Basic.GetEmpty())
            return
        message = waiting[0]
        frame = Basic.GetOk(self._hold(message), message.redelivered, message.exchange, message.routing_key, 0)
        self.send_content(frame, message.properties, message.body)

    def _settle(self, frame: Any) -> None:
        if frame.delivery_tag not in self._held:
            self._broker.unknown_tags.append(frame.delivery_tag)
            return
        tags = [frame.delivery_tag]
        if getattr(frame, "multiple", False):
            tags = [tag for tag in self._held if tag <= frame.delivery_tag]
        for tag in tags:
            message = self._held.pop(tag)
            if isinstance(frame, Basic.Ack):
                message.state = "acknowledged"
            else:
                message.state = "requeued" if frame.requeue else "rejected"

    def _receive_content(self, frame: Basic.Publish | ContentHeader | ContentBody) -> None:
        if isinstance(frame, Basic.Publish):
            number = len(self._publishes) + 1
            self._publishes.append(Publish(self, number, frame.exchange, frame.routing_key, frame.mandatory))
            return
        publish = self._publishes[-1]
        if isinstance(frame, ContentHeader):
            publish.properties = frame.properties
            self._body_size = frame.body_size
        else:
            publish.body += frame.value
        if len(publish.body) == self._body_size:
            self._accept(publish)

    def _accept(self, publish: Publish) -> None:
        broker = self._broker
        broker.published.append(publish)
        reply = broker.replies.pop(0) if self.has_confirms and broker.replies else broker.default_reply
        publish.reply(reply)
        if reply == "ack" and broker.stores_published and not publish.exchange:
            broker.put(publish.routing_key, Message(publish.body, publish.properties))
