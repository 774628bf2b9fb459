"""Logs in over each protocol, and tries actions."""

import base64
import json
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Any, NamedTuple

import pika

from servers import HOST, Broker


class Reply(NamedTuple):
    status: int
    text: str
    cookie: str

    def json(self) -> Any:
        return json.loads(self.text)


def basic(user: str, password: str) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


GUEST = basic("guest", "guest")
CONSOLE = {"X-Warren-Console": "1"}


def http(broker: Broker, line: str, headers: dict[str, str], body: object = None, port: str = "http") -> Reply:
    method, path = line.split()
    with closing(HTTPConnection(HOST, broker.ports[port], timeout=30)) as connection:
        content = None if body is None else json.dumps(body)
        connection.request(method, path, content, {"Content-Type": "application/json", **headers})
        response = connection.getresponse()
        return Reply(response.status, response.read().decode(), response.getheader("Set-Cookie", "").split(";")[0])


def is_reported_down(broker: Broker, provider: str) -> bool:
    lines = http(broker, "GET /metrics", {}, port="metrics").text.splitlines()
    return f'warren_auth_provider_up{{provider="{provider}"}} 0' in lines


def connect(broker: Broker, user: str, password: str, vhost: str = "/") -> Any:
    credentials = pika.PlainCredentials(user, password)
    return pika.BlockingConnection(pika.ConnectionParameters(HOST, broker.ports["amqp"], vhost, credentials))


def prepare(broker: Broker) -> None:
    """Creates the vhost `prod`, and the queue `q` in both vhosts."""
    assert http(broker, "PUT /api/vhosts/prod", GUEST, {}).status == 201
    for vhost in ("%2F", "prod"):
        assert http(broker, f"PUT /api/queues/{vhost}/q", GUEST, {"durable": True}).status == 201


def allows(broker: Broker, user: str, password: str, action: str) -> bool:
    """Tries `VERB VHOST ARGUMENT..` over AMQP. Any error other than a refusal is raised."""
    verb, vhost, *names = action.split(" ")
    try:
        with connect(broker, user, password, vhost) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            if verb == "publish":
                channel.basic_publish(*names, b"")
            elif verb == "sign":
                channel.basic_publish("amq.direct", "", b"", pika.BasicProperties(user_id=names[0]))
            elif verb == "declare":
                channel.queue_declare(names[0], durable=True)
            elif verb != "open":
                {"get": channel.basic_get, "purge": channel.queue_purge, "bind": channel.queue_bind}[verb](*names)
    except Exception as error:
        if any(text in repr(error) for text in ("ACCESS_REFUSED", "NOT_ALLOWED", "user_id property")):
            return False
        raise
    return True


def mqtt_packet(first: int, head: bytes, *texts: str) -> bytes:
    body = head + b"".join(len(text.encode()).to_bytes(2) + text.encode() for text in texts)
    length = [len(body)] if len(body) < 128 else [len(body) % 128 + 128, len(body) // 128]
    return bytes([first, *length]) + body


@contextmanager
def mqtt(broker: Broker, user: str, password: str) -> Iterator[tuple[int, socket.socket]]:
    """Yields the return code of CONNACK, and the socket of the client `device`."""
    with socket.create_connection((HOST, broker.ports["mqtt"]), 30) as client:
        client.sendall(mqtt_packet(0x10, b"\0\4MQTT\4\xc2\0\0", "device", user, password))
        yield client.recv(4)[3], client


@contextmanager
def stomp(broker: Broker, user: str, password: str) -> Iterator[tuple[bytes, socket.socket]]:
    with socket.create_connection((HOST, broker.ports["stomp"]), 30) as client:
        client.sendall(f"CONNECT\naccept-version:1.2\nlogin:{user}\npasscode:{password}\n\n\0".encode())
        yield client.recv(4096).split()[0], client
