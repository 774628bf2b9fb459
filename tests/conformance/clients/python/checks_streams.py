"""Checks streams: start offsets, filters, prefetch, refusals and stored offsets."""

import datetime
from typing import Any

import pika
from harness import Context, Inbox, Skipped, check, equal, publish

STREAM = {"x-queue-type": "stream"}


def read(
    c: Context, stream: str, arguments: dict[str, Any], prefetch: int = 100, **options: Any
) -> Inbox:
    channel = c.channel()
    channel.basic_qos(prefetch_count=prefetch)
    return c.inbox(channel, stream, arguments=arguments, **options)


def offsets(inbox: Inbox, count: int) -> list[int]:
    return [properties.headers["x-stream-offset"] for _, properties, _ in inbox.take(count)]


def filled(c: Context, count: int) -> str:
    channel = c.channel()
    stream = c.queue(channel, arguments=STREAM)
    for number in range(count):
        publish(channel, "", stream, str(number).encode())
    return stream


@check
def stream_offsets(c: Context) -> None:
    stream = filled(c, 4)
    starts = [
        ("first", 0),
        ("last", 3),
        ("next", 4),
        (None, 4),
        (2, 2),
        (-3, 0),
        (5, 5),
        ("1h", 0),
        (datetime.datetime(2020, 1, 1), 0),
        (datetime.datetime(2100, 1, 1), 4),
    ]
    inboxes = [read(c, stream, {} if it is None else {"x-stream-offset": it}) for it, _ in starts]
    channel = c.channel()
    for body in (b"4", b"5"):
        publish(channel, "", stream, body)
    for inbox, (start, first) in zip(inboxes, starts, strict=True):
        equal(offsets(inbox, 6 - first), list(range(first, 6)), f"offsets from {start}")


@check
def stream_filters(c: Context) -> None:
    channel = c.channel()
    stream = c.queue(channel, arguments=STREAM)
    for value in ("a", "b", None, "c", "a"):
        headers = {"x-stream-filter-value": value, "x-stream-offset": 99} if value else None
        properties = pika.BasicProperties(content_type="text/plain", headers=headers, app_id="app")
        publish(channel, "", stream, b"body", properties)
    for arguments, expected in [
        ({"x-stream-filter": "a"}, [0, 4]),
        ({"x-stream-filter": ["c", "a"]}, [0, 3, 4]),
        ({"x-stream-filter": "a", "x-stream-match-unfiltered": True}, [0, 2, 4]),
    ]:
        inbox = read(c, stream, {"x-stream-offset": 0, **arguments})
        equal(offsets(inbox, len(expected)), expected, f"offsets with {arguments}")
    [(method, properties, body)] = read(c, stream, {"x-stream-offset": 4}).take(1)
    equal(properties.headers, {"x-stream-filter-value": "a", "x-stream-offset": 4}, "headers")
    found = (method.routing_key, properties.content_type, properties.app_id, body)
    equal(found, (stream, "text/plain", "app", b"body"), "the message")


@check
def stream_prefetch(c: Context) -> None:
    stream = filled(c, 6)
    inbox = read(c, stream, {"x-stream-offset": "first"}, prefetch=2)
    equal(offsets(inbox, 2), [0, 1], "the prefetched messages")
    equal(inbox.settled(), [], "messages beyond the prefetch count")
    inbox.channel.basic_nack(2, multiple=True, requeue=True)
    equal(offsets(inbox, 2), [2, 3], "messages after a requeue")
    inbox.channel.basic_ack(4, multiple=True)
    equal(offsets(inbox, 2), [4, 5], "messages after an ack")
    equal(offsets(read(c, stream, {"x-stream-offset": 0}), 6), list(range(6)), "a second read")
    cancelled: list[Any] = []
    inbox.channel.add_on_cancel_callback(cancelled.append)
    c.channel().queue_delete(stream)
    c.wait("basic.cancel", lambda: cancelled)


@check
def stream_refusals(c: Context) -> None:
    stream = filled(c, 1)
    name = f"queue '{stream}' in vhost '/'"
    c.refused(
        406,
        f"PRECONDITION_FAILED - consumer prefetch count is not set for stream {name}",
        lambda: c.inbox(c.channel(), stream),
    )
    c.refused(
        406,
        f"PRECONDITION_FAILED - invalid arg 'x-stream-offset' for {name}: "
        '{invalid_stream_offset_arg,{longstr,<<"0s">>}}',
        lambda: read(c, stream, {"x-stream-offset": "0s"}),
    )
    other = c.name()
    for arguments, ending in [
        ({"x-max-length": 1}, " of queue type rabbit_stream_queue"),
        ({"x-max-age": "5x"}, ": invalid_max_age"),
    ]:
        [key] = arguments
        c.refused(
            406,
            f"PRECONDITION_FAILED - invalid arg '{key}' for queue '{other}' in vhost '/'{ending}",
            lambda it=arguments: c.channel().queue_declare(
                other, durable=True, arguments=STREAM | it
            ),
        )
    for text, action in [
        ("basic.get not supported by stream queues", lambda it: it.basic_get(stream)),
        ("queue.purge not supported by stream queues", lambda it: it.queue_purge(stream)),
        (
            "automatic acknowledgement not supported by stream",
            lambda it: c.inbox(it, stream, auto_ack=True),
        ),
    ]:
        channel = c.connect().channel()
        channel.basic_qos(prefetch_count=1)
        text = f"NOT_IMPLEMENTED - {text} {name}"
        c.refused(540, text, lambda act=action, it=channel: act(it), scope="connection")


@check
def stream_dead_letters(c: Context) -> None:
    channel = c.channel()
    stream = c.queue(channel, arguments=STREAM)
    target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": stream}
    queue = c.queue(channel, arguments={"x-message-ttl": 0, **target})
    for body in (b"a", b"b", b"c"):
        publish(channel, "", queue, body)
    equal(read(c, stream, {"x-stream-offset": 0}).bodies(3), [b"a", b"b", b"c"], "dead letters")


@check
def stream_stored_offsets(c: Context) -> None:
    if "Erlang" in str(c.server_properties().get("platform")):
        raise Skipped("only Warren stores offsets for AMQP 0-9-1 consumers")
    stream = filled(c, 6)
    arguments = {"x-stream-offset": "first", "x-stream-automatic-offset-tracking": True}
    inbox = read(c, stream, arguments, consumer_tag="billing")
    inbox.take(6)
    for tag in (1, 2, 4):
        inbox.channel.basic_ack(tag)
    inbox.channel.close()
    inbox = read(c, stream, arguments, consumer_tag="billing")
    equal(offsets(inbox, 4), [2, 3, 4, 5], "offsets from the first unacknowledged message")
    inbox.channel.basic_reject(1, requeue=False)
    inbox.channel.basic_reject(2, requeue=True)
    inbox.channel.basic_ack(4, multiple=True)
    inbox.channel.close()
    equal(offsets(read(c, stream, arguments, consumer_tag="billing"), 1), [3], "after a requeue")
    equal(offsets(read(c, stream, arguments, consumer_tag="other"), 1), [0], "another name")
