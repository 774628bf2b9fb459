"""Compares the stream protocol's response codes, permissions, deduplication, offsets and groups."""

import random
from collections.abc import Iterator

from brokers import Broker, Product, eventually
from stream_client import (
    FIRST,
    LAST,
    NEXT,
    RESPONSE,
    Client,
    Key,
    array,
    connect,
    offset,
    pairs,
    sized,
    sub_batch,
    text,
    timestamp,
)

Cases = Iterator[tuple[str, object]]
PERMISSIONS = ("configure", "write", "read")
ARGUMENTS = {
    "max-age": ("7D", "60s", "0s", "7", "other"),
    "max-length-bytes": ("1000000", "0", "-1"),
    "stream-max-segment-size-bytes": ("1000000", "4000000000"),
    "stream-filter-size-bytes": ("16", "15", "256"),
    "initial-cluster-size": ("1", "0"),
    "queue-leader-locator": ("balanced", "client-local", "least-leaders", "other"),
    "unknown": ("1",),
}


def code_of(key: Key, fields: bytes, user: str = "guest") -> int | str:
    try:
        return connect(user).code(key, fields)
    except ConnectionError:
        return "closed"


def super_stream(name: str, keys: str = "abc") -> bytes:
    return text(name) + array(text(f"{name}-{it}") for it in "abc") + array(map(text, keys)) + pairs({})


def publisher(stream: str, name: str = "") -> Client:
    client = connect()
    client.call(Key.CREATE, text(stream) + pairs({}))
    client.call(Key.DECLARE_PUBLISHER, b"\0" + text(name, stream))
    return client


def reader(stream: str, start: bytes) -> Client:
    client = connect()
    client.subscribe(stream, start)
    return client


def logins() -> Cases:
    table = b"\x05LOGINS" + sized(b"guest") + b"\x08PASSWORDS" + sized(b"guest")
    yield "anonymous login", Client().authenticate("guest", mechanism="ANONYMOUS")
    yield "unknown vhost", Client().open("guest", "missing")
    yield "renewal", connect().authenticate("guest")
    yield "renewal as another user", connect().authenticate("no-read")
    yield "renewal with another mechanism", connect().code(Key.AUTHENTICATE, text("AMQPLAIN") + sized(table))
    yield "renewal with an unknown mechanism", connect().authenticate("guest", mechanism="OTHER")
    yield "wrong password", Client().authenticate("guest", "wrong")


def requests(stream: str) -> dict[Key, bytes]:
    return {
        Key.DECLARE_PUBLISHER: b"\0" + text("name", stream),
        Key.SUBSCRIBE: b"\0" + text(stream) + FIRST + b"\0\1" + pairs({}),
        Key.QUERY_OFFSET: text("name", stream),
        Key.QUERY_SEQUENCE: text("name", stream),
        Key.STATS: text(stream),
        Key.PARTITIONS: text(stream),
        Key.ROUTE: text("a", stream),
        Key.DELETE: text(stream),
        Key.DELETE_SUPER_STREAM: text(stream),
        Key.CREATE: text(stream) + pairs({}),
        Key.CREATE_SUPER_STREAM: super_stream(f"{stream}-new"),
    }


def codes(broker: Broker) -> Cases:
    for user in ("guest", *(f"no-{it}" for it in PERMISSIONS)):
        code_of(Key.CREATE, text(user) + pairs({}))
        code_of(Key.CREATE_SUPER_STREAM, super_stream(user))
        for key, fields in requests(user).items():
            yield f"{key.name} as {user}", code_of(key, fields, user)
    broker.api("PUT", "queues/%2F/classic", {"durable": True})
    for stream in ("missing", "classic"):
        for key, fields in requests(stream).items():
            yield f"{key.name} of a {stream} queue", code_of(key, fields)
    for name in ("", "amq.reserved", "guest", "café"):
        yield f"CREATE with the name '{name}'", code_of(Key.CREATE, text(name) + pairs({}))
    yield "CREATE with other arguments", code_of(Key.CREATE, text("guest") + pairs({"max-age": "1h"}))
    for name, values in ARGUMENTS.items():
        for value in values:
            yield f"CREATE with {name} {value}", code_of(Key.CREATE, text(name + value) + pairs({name: value}))


def numbers() -> Cases:
    client = publisher("numbers", "name")
    yield "repeated publisher", client.code(Key.DECLARE_PUBLISHER, b"\0" + text("other", "numbers"))
    yield "repeated producer name", client.code(Key.DECLARE_PUBLISHER, b"\1" + text("name", "numbers"))
    yield "repeated subscription", [client.subscribe("numbers", NEXT) for _ in range(2)]
    yield "repeated declaration", publisher("numbers").code(Key.DECLARE_PUBLISHER, b"\0" + text("", "numbers"))
    for key in (Key.DELETE_PUBLISHER, Key.UNSUBSCRIBE):
        yield f"repeated {key.name}", [client.code(key, b"\0") for _ in range(2)]
    yield "unknown publisher", client.publish(1, sized(b"a"), Key.PUBLISH_ERROR)
    client.send(Key.CREDIT, b"\0\0\1")
    yield "credit for an unknown subscription", client.receive(Key.CREDIT | RESPONSE).read().hex()
    users = [publisher("numbers"), reader("numbers", NEXT)]
    client.call(Key.DELETE, text("numbers"))
    yield "deleted stream", [it.receive(Key.METADATA_UPDATE).read().hex() for it in users]
    yield "publish to a deleted stream", users[0].publish(1, sized(b"a"), Key.PUBLISH_ERROR)


def deduplication() -> Cases:
    client = publisher("gap", "name")
    yield "confirms after a gap", [client.publish(it, sized(b"%d" % it)) for it in (1, 3, 2, 4)]
    yield "messages after a gap", reader("gap", FIRST).read_until("4")
    client.call(Key.DELETE, text("gap"))
    yield "named publish to a deleted stream", client.publish(5, sized(b"a"), Key.PUBLISH_ERROR)
    for seed in range(6):
        generator = random.Random(seed)
        stream = f"ids-{seed}"
        clients = [publisher(stream, name) for name in ("", "a", "b")]
        confirms = [generator.choice(clients).publish(generator.randint(0, it), sized(b"%d" % it)) for it in range(30)]
        clients[0].publish(0, sized(b"end"))
        yield f"confirms of seed {seed}", confirms
        yield f"messages of seed {seed}", reader(stream, FIRST).read_until("end")
        yield f"sequences of seed {seed}", [clients[0].query(Key.QUERY_SEQUENCE, it, stream) for it in "abc"]


def positions() -> Cases:
    client = publisher("positions")
    for number, entry in enumerate([sized(b"a"), sub_batch(b"b", b"c"), sized(b"d")]):
        client.publish(number, entry)
    starts = {"first": FIRST, "last": LAST, "next": NEXT, "1": offset(1), "the middle of a sub-batch": offset(2)}
    starts |= {"an offset after the end": offset(5), "time 0": timestamp(0), "a future time": timestamp(1 << 42)}
    readers = {name: reader("positions", start) for name, start in starts.items()}
    client.publish(3, sized(b"e"))
    client.publish(4, sized(b"end"))
    for name, subscriber in readers.items():
        yield f"start at {name}", subscriber.read_until("end")
    client.send(Key.STORE_OFFSET, text("name", "positions") + bytes(8))
    eventually(lambda: client.query(Key.QUERY_OFFSET, "name", "positions")[0] == 1)
    yield "stored offset 0", client.query(Key.QUERY_OFFSET, "name", "positions")


def answer_update(member: Client, start: bytes) -> str:
    update = member.receive(Key.CONSUMER_UPDATE)
    member.send(Key.CONSUMER_UPDATE | RESPONSE, update.read(4) + b"\0\1" + start)
    return update.read().hex()


def groups() -> Cases:
    yield "repeated super stream", [code_of(Key.CREATE_SUPER_STREAM, super_stream("super")) for _ in range(2)]
    yield "super stream with too few keys", code_of(Key.CREATE_SUPER_STREAM, super_stream("few", "a"))
    client = publisher("super-b")
    yield "partitions", repr(client.call(Key.PARTITIONS, text("super")).read())
    for key in "bz":
        yield f"route of {key}", repr(client.call(Key.ROUTE, text(key, "super")).read())
    client.publish(0, sized(b"a"))
    client.publish(1, sized(b"end"))
    yield "group without a name", client.subscribe("super-b", FIRST, {"single-active-consumer": "true"})
    group = {"single-active-consumer": "true", "name": "group", "super-stream": "super"}
    first, second = connect(), connect()
    first.subscribe("super-b", NEXT, group)
    yield "first member", [answer_update(first, FIRST), first.read_until("end")]
    second.subscribe("super-b", NEXT, group)
    yield "handover", [answer_update(first, NEXT), answer_update(second, offset(1)), second.read_until("end")]
    second.call(Key.UNSUBSCRIBE, b"\0")
    yield "remaining member", [answer_update(first, offset(1)), first.read_until("end")]
    yield "repeated member", first.subscribe("super-b", NEXT, group)


def ending(client: Client) -> str:
    try:
        client.receive(Key.CLOSE)
    except ConnectionError:
        return "the socket is closed"
    return "a Close frame"


def endings(broker: Broker) -> Cases:
    """The Java client reconnects only if it gets no Close frame."""
    broker.api("PUT", "users/closed", {"password": "guest", "tags": ""})
    broker.api("PUT", "permissions/%2F/closed", dict.fromkeys(PERMISSIONS, ".*"))
    client = connect("closed")
    broker.run("rabbitmqctl", "close_all_user_connections", "closed", "test")
    yield "connection that an operator closes", ending(client)
    client = connect()
    broker.run("rabbitmqctl", "stop")
    yield "connection of a node that stops", ending(client)


def observe(product: Product) -> dict[str, object]:
    with product.start(plugins=["rabbitmq_stream"]) as broker:
        for missing in PERMISSIONS:
            broker.api("PUT", f"users/no-{missing}", {"password": "guest", "tags": ""})
            broker.api("PUT", f"permissions/%2F/no-{missing}", {**dict.fromkeys(PERMISSIONS, ".*"), missing: "^$"})
        cases = [*codes(broker), *numbers(), *deduplication(), *positions(), *groups(), *logins()]
        return dict([*cases, *endings(broker)])
