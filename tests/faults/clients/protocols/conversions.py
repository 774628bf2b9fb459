"""Sends messages with every property from each protocol to each protocol, and through stream filters.

The results must equal those in conversions.jsonl, which `--record` has printed for RabbitMQ 4.2.5.
"""

import json
import re
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import UUID

from peers import Amqp091, Amqp10, Fields, Message, Mqtt, Stomp, Typed, describe_sections
from proton import byte, float32, int32, short, symbol, timestamp, ubyte, uint, ulong, ushort

ID = UUID("550e8400-e29b-41d4-a716-446655440000")
TIME = 1_700_000_000
HOUR = 3_600_000
LONG = "x" * 256

# The intended differences, as patterns for "CASE: FIELD".
DIFFERENCES: dict[str, str] = {
    "amqp(10|091) full to mqtt: user (float|double|f|d)": "Warren writes the shortest form.",
    "amqp10 full to mqtt: user x-exchange": "Only the broker sets this annotation.",
    "(amqp10|amqp091|stomp) full to mqtt: expiry in hours|mqtt full to amqp10: header ttl": "RabbitMQ drops it.",
    "amqp(10|091) full to stomp: (u?byte|u?short|uint|true|[bBsui])": "RabbitMQ drops these types.",
    "amqp10 full to stomp: binary|mqtt binary id to stomp: x-correlation-id": "Warren replaces NUL in a header.",
    "(amqp091 uuid ids|mqtt bare) to stomp: persistent": "RabbitMQ writes 1 instead of false.",
    "amqp091 dead-lettered: header ttl|amqp(10|091) dead-lettered: annotations x-cc": "Dead-lettering has removed it.",
    r"filter .*'string': \[1\].*": "Warren refuses a filter that can match nothing.",
    r"filter .*'subject'\): None.*": "RabbitMQ allows null only for application properties.",
}
# Warren refuses the link for an invalid expression or a JMS selector. RabbitMQ ignores both.
REFUSED = {"link": "refused"}
IGNORED = {"applied": "rabbitmq:stream-offset-spec", "offsets": "0 1 2"}

# UUIDs, characters and arrays are left to the unit tests. RabbitMQ fails to convert some of them.
SCALARS = {
    "string": "tëxt", "symbol": symbol("sym"), "binary": b"\0\xff", "true": True, "null": None, "byte": byte(-1),
    "ubyte": ubyte(200), "short": short(-2), "ushort": ushort(2), "int": int32(-3), "uint": uint(3), "long": -4,
    "ulong": ulong(4), "float": float32(1.5), "double": 2.5, "instant": timestamp(TIME * 1000 + 1),
}  # fmt: skip
FULL_10: Message = {
    "header": {"durable": True, "priority": ubyte(7), "ttl": uint(HOUR)},
    "delivery": {"x-hop": 1},
    "annotations": {
        "x-text": "t", "x-list": [1, "a"], "x-map": {symbol("k"): 1}, "x-basic-type": "kind", "x-cc": ["other"],
        "x-exchange": "forged",
    },
    "properties": {
        "message-id": "m", "user-id": b"guest", "to": "/queues/to", "subject": "order.new", "reply-to": "/queues/a%20b",
        "correlation-id": "c", "content-type": symbol("text/plain"), "content-encoding": symbol("gzip"),
        "absolute-expiry-time": timestamp(TIME * 3000), "creation-time": timestamp(TIME * 1000 + 1), "group-id": "g",
        "group-sequence": uint(9), "reply-to-group-id": "r",
    },
    "application": SCALARS | {"x-application": "a"},
    "data": b"body",
    "footer": {"x-sum": 1},
}  # fmt: skip
NUMBERS = zip("bBsuIilfdT", "bBhHiIqfdQ")
FULL_091: Message = {
    "content_type": "text/plain", "content_encoding": "gzip", "delivery_mode": 2, "priority": 7, "correlation_id": "c",
    "reply_to": "a b", "expiration": str(HOUR), "message_id": "m", "timestamp": TIME, "type": "kind", "user_id": "guest",
    "app_id": "g", "cluster_id": "k",
    "headers": {letter: Typed(letter.encode() + struct.pack(">" + form, 5)) for letter, form in NUMBERS} | {
        "string": "tëxt", "long-string": LONG, "not-utf8": Typed(b"S\0\0\0\1\xff"), "binary": b"\0\xff", "true": True,
        "null": None, "list": [1], "map": {"k": 1}, "x-text": "t", "x-list": [1, "a"], "x-map": {"k": 1},
        "CC": ["other"], "BCC": ["hidden"],
    },
}  # fmt: skip


def with_ids(value: object, reply_to: str | None = None) -> Message:
    return {"properties": {"message-id": value, "correlation-id": value, "reply-to": reply_to}, "data": b"body"}


MESSAGES: dict[str, dict[str, Message]] = {
    "amqp10": {
        "full": FULL_10,
        "bare": {"data": b"body"},
        "empty header": {"header": {}, "data": b""},
        "uuid ids": with_ids(ID, "/exchanges/amq.topic/r.s%20t"),
        "ulong ids": with_ids(ulong(7), "plain"),
        "binary ids": with_ids(b"\0\xff", "/exchanges/amq.direct/r"),
        "long ids": with_ids(LONG),
        "two data": {"data": b"a", "data ": b"b"},
        "text value": {"value": "tëxt"},
        "binary value": {"value": b"\0\xff"},
        "number value": {"value": 5},
        "null value": {"value": None},
        "map value": {"properties": {"content-type": symbol("a/b")}, "value": {"k": 1}, "footer": {"x-sum": 1}},
        "sequences": {"sequence": [1], "sequence ": [2]},
    },
    "amqp091": {
        "full": FULL_091,
        "bare": {},
        "uuid ids": {"message_id": ID.urn, "correlation_id": ID.urn, "delivery_mode": 1, "reply_to": "/queues/q"},
        "special headers": {"headers": {"x-reply-to-topic": "r.s", "x-correlation-id": "c", "x-message-id": "m"}},
    },
    "mqtt": {
        "full": {
            "MessageExpiryInterval": 3600, "ContentType": "text/plain", "ResponseTopic": "r/s t", "CorrelationData": b"c",
            "UserProperty": [("b", "1"), ("a", LONG), ("b", "3"), ("x-text", "t")],
        },
        "bare": {},
        "text": {"PayloadFormatIndicator": 1, "CorrelationData": ID.urn.encode(), "ContentType": "tëxt"},
        "binary id": {"CorrelationData": b"\0\xff"},
    },
    "stomp": {
        "full": {
            "content-type": "text/plain", "content-encoding": "gzip", "persistent": "true", "priority": 7,
            "correlation-id": "c", "reply-to": "/queue/r", "expiration": HOUR, "amqp-message-id": "m", "timestamp": TIME,
            "type": "kind", "user-id": "guest", "app-id": "g", "string": "text", "x-text": "t",
        },
        "bare": {},
    },
}  # fmt: skip

SQL = r"""
TRUE; NOT true; string = 'tëxt'; a.string <> "x"; symbol = 'sym'; binary = 0x00FF; p.user_id = 'guest'; string > 'a'
h.priority = 7; header.priority = 4; p.group_sequence % 2 = 1; p.creation_time < UTC(); p.absolute_expiry_time > UTC()
p.reply_to = '/queues/a%20b'; properties.content_type IN ('a', 'text/plain'); int NOT IN (1, 2); int IN (-3.0, 'a')
[null] IS NULL; string IS NOT NULL; missing = 1 OR [true]; NOT (missing = 1 AND FALSE); NOT (missing = 1); NOT (string = 1)
string <> 1; NOT (string > 1); NOT (int / 0 = 1); uint / 2 = 1; uint / 2 = 1.5; NOT (double % 2 = 1); int % 2 = -1
1 + 2 * 3 = 7; -int = +uint; double = 25.0E-1; ulong = 4.0; string LIKE 't_x%'; p.subject NOT LIKE '%.old'
p.reply_to LIKE '%!%20_' ESCAPE '!'; int NOT LIKE 'a'; [x-application] = 'a'; instant = 1700000000001; [true] > FALSE
[true] = TRUE; NOT (string + 1 = 1); string; int IN (uint, 0 - uint); NOT (int IN (missing)); 'It''s' LIKE 'It_s'; [p.subject] IS NOT NULL
int = ; int = 1 and TRUE; p.unknown = 1; m.x = 1; h.ttl = 1; int BETWEEN 1 AND 2; LOWER(string) = 'a'; 1 + 1; a.b.c = 1
"""
FILTERS: list[Message] = [{"amqp:sql-filter": it.strip()} for it in re.split("[;\n]", SQL.strip())] + [
    {"amqp:properties-filter": {symbol("subject"): "&p:order", symbol("user-id"): b"guest"}},
    {"amqp:properties-filter": {symbol("group-id"): "g"}, "amqp:application-properties-filter": {"string": "&s:xt"}},
    {"amqp:properties-filter": {symbol("content-type"): symbol("text/plain")}},
    {"amqp:properties-filter": {symbol("unknown"): "a"}},
    {"amqp:application-properties-filter": {"int": -3, "symbol": "sym"}},
    {"amqp:application-properties-filter": {"string": None}},
    {"amqp:application-properties-filter": {"ulong": 4.0}},
    {"amqp:application-properties-filter": {"string": [1]}},
    {"amqp:application-properties-filter": {}},
    {"amqp:properties-filter": {symbol("subject"): None}},
    {"apache.org:selector-filter:string": "int = 1"},
    {"rabbitmq:stream-filter": ["red", "blue"]},
    {"rabbitmq:stream-filter": "green", "rabbitmq:stream-match-unfiltered": True},
    {"rabbitmq:stream-offset-spec": ulong(1)},
    {"rabbitmq:stream-offset-spec": timestamp(TIME * 1000)},
    {"rabbitmq:stream-offset-spec": "last"},
    {"rabbitmq:stream-offset-spec": "next"},
    {"rabbitmq:stream-offset-spec": "1h"},
]


def through_stream(old: Amqp091, new: Amqp10) -> Iterator[tuple[str, Fields]]:
    old.channel.queue_declare("stream", durable=True, arguments={"x-queue-type": "stream"})
    new.publish(FULL_10, "/queues/stream")
    old.publish(FULL_091, "", "stream")
    new.publish({"annotations": {"x-stream-filter-value": "red"}, "data": b""}, "/queues/stream")
    first = {"rabbitmq:stream-offset-spec": "first"}
    yield "amqp10 through a stream", new.receive(new.subscribe("/queues/stream", first)[1])
    for filters in FILTERS:
        link, inbox = new.subscribe("/queues/stream", first | filters)
        if not link.remote_source.address:
            yield f"filter {filters}", REFUSED
            link.close()
            continue
        link.drain(0)
        new.connection.wait(lambda: link.credit == 0)
        applied = link.remote_source.filter
        applied.rewind()
        names = sorted(applied.get_object()) if applied.next() else []
        offsets = [describe_sections(it)["annotations x-stream-offset"] for it in inbox.payloads]
        yield f"filter {filters}", {"applied": " ".join(names), "offsets": " ".join(offsets)}
        link.close()


def results() -> Iterator[tuple[str, Fields]]:
    old = Amqp091()
    for name in ("amqp091", "amqp10", "stomp"):
        old.channel.queue_declare(name, durable=True)
        old.channel.queue_bind(name, "amq.topic", "a.b")
    new = Amqp10("/queues/amqp10")
    peers: dict[str, Amqp091 | Amqp10 | Mqtt | Stomp] = {"amqp091": old, "amqp10": new, "mqtt": Mqtt(), "stomp": Stomp()}
    for source, messages in MESSAGES.items():
        for case, message in messages.items():
            peers[source].publish(message)
            for target, peer in peers.items():
                fields = peer.receive()
                if source == "mqtt" and "timestamp" in fields:
                    fields["timestamp"] = "the arrival time"
                yield f"{source} {case} to {target}", fields
    arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "amqp10"}
    old.channel.queue_declare("expiring", durable=True, arguments=arguments)
    new.publish(FULL_10, "/queues/expiring")
    yield "amqp10 dead-lettered", new.receive()
    old.publish(FULL_091, "", "expiring")
    yield "amqp091 dead-lettered", new.receive()
    yield from through_stream(old, new)


def compare() -> list[str]:
    lines = Path(__file__).with_suffix(".jsonl").read_text().splitlines()
    recorded: dict[str, Fields] = dict(map(json.loads, lines))
    errors, unused = [], set(DIFFERENCES)
    for case, found in results():
        expected = recorded.pop(case)
        if (found, expected) == (REFUSED, IGNORED) and ("'amqp:" in case or "selector-filter" in case):
            continue
        for field in sorted(it for it in found | expected if found.get(it) != expected.get(it)):
            reasons = {it for it in DIFFERENCES if re.fullmatch(it, f"{case}: {field}")}
            unused -= reasons
            if not reasons:
                errors.append(f"{case}: {field} is {found.get(field)}, and {expected.get(field)} in RabbitMQ")
    return errors + [f"did not occur: {it}" for it in [*recorded, *unused]]


if sys.argv[1:] == ["--record"]:
    for result in results():
        print(json.dumps(result), flush=True)
else:
    sys.exit("\n".join(compare()) or None)
