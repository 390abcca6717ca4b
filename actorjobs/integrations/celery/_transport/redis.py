"""Receives Celery's messages from Redis and Valkey, so that none is lost if this process is killed.

kombu pops a message, and only then writes it to its table of unacknowledged ones: see
`findings/kombu_redis_forgets_a_message_on_its_way.sh`. Here the server does both at once. The table is the same, so
kombu acknowledges these messages, and Celery's workers take them back after the visibility timeout.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import uuid4

from kombu.utils.json import dumps, loads

logger = logging.getLogger("actorjobs.broker")

PUBLISHED_AS: Final = "actorjobs_published_as"
"""The property with the delivery tag that the producer gave to the message. No other message has it."""
UNREADABLE: Final = ".unreadable"
ARRIVED: Final = ".actorjobs-arrived"
"""A script cannot wait, so it follows a command that can. That command puts the message back, where a waiting worker of
Celery's would get it first. So a guest moves it to this list. If it is killed just then, the next intake takes it."""

_TAKE: Final = """
local most, prefix, now, queue, taken = tonumber(ARGV[1]), ARGV[2], ARGV[3], ARGV[4], {}
for list = 3, #KEYS do
  while #taken < most and redis.call('LLEN', KEYS[list]) > 0 do
    local tag, message = prefix .. #taken, redis.call('RPOP', KEYS[list])
    redis.call('HSET', KEYS[1], tag, '[' .. message .. ', "", ' .. queue .. ']')
    redis.call('ZADD', KEYS[2], now, tag)
    taken[#taken + 1] = {tag, message}
  end
end
return taken
"""


def return_messages(channel: Any, owner: str) -> None:
    """Put back what this owner has received and not acknowledged. Redis does not do so when a connection is lost."""
    with channel.conn_or_acquire() as client:
        index = (channel.global_keyprefix or "") + channel.unacked_index_key
        for tag, _ in [*client.zscan_iter(index, match=f"{owner}*", count=1000)]:
            channel.qos.restore_by_tag(tag.decode())


def receive(channels: Mapping[str, Any], seconds: float, priority: int, owner: str, *, is_canary: bool = False) -> None:
    """Hand messages to the consumers of these channels, one for each queue. If there are none, wait up to `seconds` for
    one of this priority in the first queue: Redis can wait for only one list without removing the message."""
    free = [(name, channel) for name, channel in channels.items() if channel.qos.can_consume()]
    if not free:
        time.sleep(seconds)
    elif not sum(_receive(*one, owner) for one in free):
        _receive(*free[0], owner, seconds=seconds, priority=priority, is_canary=is_canary)


def _receive(
    name: str, channel: Any, owner: str, *, seconds: float = 0.0, priority: int = 0, is_canary: bool = False
) -> int:
    lists = [name + ARRIVED, *(channel._q_for_pri(name, step) for step in channel.priority_steps)]
    prefix: str = channel.global_keyprefix or ""
    keys = [prefix + key for key in (channel.unacked_key, channel.unacked_index_key, *lists)]
    with channel.conn_or_acquire() as client, client.pipeline(transaction=False) as pipe:
        if seconds:
            source = prefix + channel._q_for_pri(name, priority)
            pipe.blmove(source, prefix + lists[0] if is_canary else source, seconds, "RIGHT", "RIGHT")
        most = channel.qos.can_consume_max_estimate()
        pipe.eval(_TAKE, len(keys), *keys, most, owner + uuid4().hex, time.time(), dumps(name))
        taken: Sequence[tuple[bytes, bytes]] = pipe.execute()[-1]
        for tag, text in taken:
            try:
                message: Any = loads(text)
                properties = message["properties"]
                properties.setdefault(PUBLISHED_AS, properties.get("delivery_tag"))
                properties["delivery_tag"] = tag.decode()
                channel.connection._deliver(message, name)
            except (ValueError, LookupError, TypeError):
                client.lpush(name + UNREADABLE, text)
                channel.qos.ack(tag.decode())
                logger.warning("what is no message was moved to the list %s%s", name, UNREADABLE)
    return len(taken)
