"""Receive Celery messages from Redis or Valkey without losing any in a crash.

kombu 5.7 pops a message before it records the message as unacknowledged, so a message
in transit to a consumer is not stored anywhere in Redis. This module does both
atomically in a Lua script. It uses kombu's keys, so kombu can acknowledge the messages
and Celery's workers restore them after the visibility timeout.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import uuid4

from kombu.utils.json import dumps, loads

from actorjobs._compat.celery import deliver, get_list_name

logger = logging.getLogger("actorjobs.broker")

PUBLISHED_AS: Final = "actorjobs_published_as"
"""The property that preserves the producer's delivery tag, which is unique."""
UNREADABLE: Final = ".unreadable"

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
    """Requeue the owner's unacknowledged messages, as Redis won't on a disconnect."""
    with channel.conn_or_acquire() as client:
        index = (channel.global_keyprefix or "") + channel.unacked_index_key
        for tag, _ in list(client.zscan_iter(index, match=f"{owner}*", count=1000)):
            channel.qos.restore_by_tag(tag.decode())


def receive(channels: Mapping[str, Any], seconds: float, owner: str) -> None:
    """Deliver available messages to the consumer of each queue's channel.

    If there are none, wait up to `seconds` for a message with priority 0 in the first
    queue. Redis can block on only one list without removing the message.
    """
    free = [(name, channel) for name, channel in channels.items() if channel.qos.can_consume()]
    if not free:
        time.sleep(seconds)
    elif not sum(_receive(*queue, owner) for queue in free):
        _receive(*free[0], owner, seconds=seconds)


def _receive(name: str, channel: Any, owner: str, *, seconds: float = 0.0) -> int:
    lists = [get_list_name(channel, name, step) for step in channel.priority_steps]
    prefix: str = channel.global_keyprefix or ""
    keys = [prefix + key for key in (channel.unacked_key, channel.unacked_index_key, *lists)]
    with channel.conn_or_acquire() as client, client.pipeline(transaction=False) as pipe:
        if seconds:
            source = prefix + get_list_name(channel, name, 0)
            pipe.blmove(source, source, seconds, "RIGHT", "RIGHT")
        limit = channel.qos.can_consume_max_estimate()
        pipe.eval(_TAKE, len(keys), *keys, limit, owner + uuid4().hex, time.time(), dumps(name))
        taken: Sequence[tuple[bytes, bytes]] = pipe.execute()[-1]
        for tag, text in taken:
            try:
                message: Any = loads(text)
                properties = message["properties"]
                properties.setdefault(PUBLISHED_AS, properties.get("delivery_tag"))
                properties["delivery_tag"] = tag.decode()
                deliver(channel, name, message)
            except (ValueError, LookupError, TypeError):
                client.lpush(name + UNREADABLE, text)
                channel.qos.ack(tag.decode())
                logger.warning("Moved an unreadable message to list %s%s", name, UNREADABLE)
    return len(taken)
