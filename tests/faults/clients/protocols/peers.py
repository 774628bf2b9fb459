"""One client per protocol. Each describes a received message as a flat table that shows all types."""

import queue
import socket
from typing import Any

import pika
import pika.data
import proton
from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from proton import Described, symbol, ulong
from proton.reactor import Filter
from proton.utils import BlockingConnection

HOST = "127.0.0.1"
LIMIT_SECONDS = 60
Fields = dict[str, str]
Message = dict[str, Any]

SECTIONS = "header delivery annotations properties application data sequence value footer".split()
LIST_FIELDS = {
    "header": "durable priority ttl first-acquirer delivery-count".split(),
    "properties": (
        "message-id user-id to subject reply-to correlation-id content-type content-encoding "
        "absolute-expiry-time creation-time group-id group-sequence reply-to-group-id"
    ).split(),
}


def show(value: Any) -> str:
    if isinstance(value, dict):
        # The time of a dead-lettering differs between runs.
        pairs = (f"{show(k)}: {type(v).__name__ if str(k).endswith('time') else show(v)}" for k, v in value.items())
        return "{" + ", ".join(sorted(pairs)) + "}"
    if isinstance(value, proton.Array):
        return "array" + show(list(value.elements))
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(show, value)) + "]"
    return repr(bytes(value) if isinstance(value, memoryview) else value)


class Encoded(proton.Message):
    """An AMQP 1.0 message with exactly these sections. A name may be padded to repeat a section."""

    def __init__(self, sections: Message) -> None:
        super().__init__()
        self.sections = sections

    def encode(self) -> bytes:
        data = proton.Data()
        for name, value in self.sections.items():
            if name in LIST_FIELDS:
                value = [value.get(field) for field in LIST_FIELDS[name]]
            elif name in ("delivery", "annotations", "footer"):
                value = {symbol(key): it for key, it in value.items()}
            data.put_object(Described(ulong(0x70 + SECTIONS.index(name.strip())), value))
        return bytes(data.encode())


class Inbox(proton.Handler):
    """Collects the payloads of an AMQP 1.0 link."""

    def __init__(self) -> None:
        super().__init__()
        self.payloads: list[bytes] = []

    def on_delivery(self, event: proton.Event) -> None:
        if event.delivery.readable and not event.delivery.partial:
            self.payloads.append(bytes(event.link.recv(event.delivery.pending)))
            event.link.advance()
            event.delivery.update(proton.Delivery.ACCEPTED)
            event.delivery.settle()


def describe_sections(payload: bytes) -> Fields:
    fields: Fields = {}
    while payload:
        data = proton.Data()
        payload = payload[data.decode(payload) :]
        section = data.get_object()
        name, value = SECTIONS[section.descriptor - 0x70], section.value
        if name in LIST_FIELDS:
            fields |= {f"{name} {k}": show(v) for k, v in zip(LIST_FIELDS[name], value) if v is not None}
        elif name in ("data", "sequence", "value"):
            fields[name] = fields.get(name, "") + show(value)
        else:
            fields |= {f"{name} {k}": show(v) for k, v in value.items()}
    return fields


class Amqp10:
    def __init__(self, address: str) -> None:
        self.connection = BlockingConnection(f"amqp://guest:guest@{HOST}", LIMIT_SECONDS, allowed_mechs="PLAIN")
        self.links = 0
        self.inbox = self.subscribe(address, {})[1]

    def subscribe(self, address: str, filters: Message) -> tuple[Any, Inbox]:
        self.links += 1
        inbox, described = Inbox(), {symbol(k.removeprefix("amqp:")): Described(symbol(k), v) for k, v in filters.items()}
        link = self.connection.container.create_receiver(
            self.connection.conn, address, name=str(self.links), handler=inbox, options=Filter(described)
        )
        self.connection.wait(lambda: not link.state & proton.Endpoint.REMOTE_UNINIT)
        if link.remote_source.address:
            link.flow(1000)
        return link, inbox

    def publish(self, message: Message, address: str = "/exchanges/amq.topic/a.b") -> None:
        self.links += 1
        sender = self.connection.create_sender(address, name=str(self.links))
        sender.send(Encoded(message))
        sender.close()

    def receive(self, inbox: Inbox | None = None) -> Fields:
        payloads = (inbox or self.inbox).payloads
        self.connection.wait(lambda: payloads)
        return describe_sections(payloads.pop(0))


class Typed(bytes):
    """An encoded value of a 0-9-1 table, for the types that pika does not write."""


def keep_table_types() -> None:
    encode, decode = pika.data.encode_value, pika.data.decode_value

    def encode_value(pieces: list[bytes], value: Any) -> int:
        if not isinstance(value, Typed):
            return encode(pieces, value)
        pieces.append(bytes(value))
        return len(value)

    def decode_value(encoded: bytes, start: int) -> tuple[Any, int]:
        value, end = decode(encoded, start)
        letter = chr(encoded[start])
        return (value if letter in "AFS" else f"{letter}:{encoded[start + 1 : end].hex()}"), end

    pika.data.encode_value, pika.data.decode_value = encode_value, decode_value


class Amqp091:
    def __init__(self) -> None:
        self.channel = pika.BlockingConnection(pika.ConnectionParameters(HOST, heartbeat=0)).channel()
        self.channel.confirm_delivery()
        keep_table_types()

    def publish(self, message: Message, exchange: str = "amq.topic", key: str = "a.b") -> None:
        self.channel.basic_publish(exchange, key, b"body", pika.BasicProperties(**message))

    def receive(self) -> Fields:
        _, properties, body = next(self.channel.consume("amqp091", auto_ack=True, inactivity_timeout=LIMIT_SECONDS))
        fields = {k: show(v) for k, v in vars(properties).items() if v is not None and k != "headers"}
        return fields | {f"header {k}": show(v) for k, v in (properties.headers or {}).items()} | {"body": show(body)}


class Mqtt:
    def __init__(self) -> None:
        self.events: queue.Queue[Any] = queue.Queue()
        self.client = paho.Client(paho.CallbackAPIVersion.VERSION2, "conversions", protocol=paho.MQTTv5)
        self.client.on_message = self.client.on_subscribe = lambda _client, _data, it, *_: self.events.put(it)
        self.client.on_connect = lambda client, *_: client.subscribe("a/b", 1)
        self.client.username_pw_set("guest", "guest")
        self.client.connect(HOST)
        self.client.loop_start()
        self.events.get(timeout=LIMIT_SECONDS)

    def publish(self, message: Message) -> None:
        properties = Properties(PacketTypes.PUBLISH)
        for name, value in message.items():
            setattr(properties, name, value)
        self.client.publish("a/b", b"body", qos=1 if message else 0, properties=properties)

    def receive(self) -> Fields:
        message = self.events.get(timeout=LIMIT_SECONDS)
        properties = {k: getattr(message.properties, k) for k in message.properties.json()}
        fields = {"qos": show(message.qos), "payload": show(message.payload)}
        for name, value in properties.pop("UserProperty", []):
            fields[f"user {name}"] = fields.get(f"user {name}", "") + show(value)
        if seconds := properties.pop("MessageExpiryInterval", None):
            fields["expiry in hours"] = show(round(seconds / 3600))
        return fields | {k: show(v) for k, v in properties.items()}


class Stomp:
    def __init__(self) -> None:
        self.stream = socket.create_connection((HOST, 61613), LIMIT_SECONDS).makefile("rwb")
        self.send("CONNECT", {"accept-version": "1.2", "login": "guest", "passcode": "guest"})
        self.receive()
        self.send("SUBSCRIBE", {"id": "0", "destination": "/amq/queue/stomp"})

    def send(self, command: str, headers: Message, body: str = "") -> None:
        lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
        self.stream.write(f"{command}\n{lines}\n{body}\0".encode())
        self.stream.flush()

    def publish(self, message: Message) -> None:
        self.send("SEND", message | {"destination": "/topic/a.b"}, "body")

    def receive(self) -> Fields:
        while self.stream.readline() == b"\n":
            pass
        fields: Fields = {}
        while line := self.stream.readline()[:-1].decode("latin-1"):
            fields.setdefault(*line.split(":", 1))
        fields.pop("message-id", None)
        return fields | {"body": show(self.stream.read(int(fields.pop("content-length", 0)) + 1)[:-1])}
