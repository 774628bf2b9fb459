"""Causes the events of `amq.rabbitmq.event` through all four protocols and the API, and compares their headers.

A case is named `STEP: KEY` for the number of events, and `STEP: KEY HEADER` for a header's types and values.
"""

import json
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pika

from brokers import HOST, PROTOCOL_PLUGINS, Broker, Product
from sample_clients import CLIENTS, Amqp091, Login, Refused, add_user

# The time after which an expected event counts as missing.
MISSING_SECONDS = 5
# Only the types of these headers are compared.
VOLATILE = {"timestamp_in_ms", "connected_at", "peer_port", "pid"}
MARKER = ("S", "marker")
MARKER_SECONDS = 60
PERMISSIONS = {"configure": "a", "write": "b", "read": "c"}
POLICY = {"pattern": "^none$", "apply-to": "queues", "priority": 3, "definition": {"max-length": 5}}
EXCHANGE_POLICY = {"apply-to": "exchanges", "definition": {"alternate-exchange": "y"}}
ARGUMENTS = {"x-max-length": 5}
# The step, and the method, path and body of its request. Each step builds on the earlier ones.
REQUESTS: list[tuple[str, str, str, object]] = [
    ("add vhost", "PUT", "vhosts/v", {"description": "text", "tags": "a,b"}),
    ("change vhost", "PUT", "vhosts/v", {"description": "other", "tags": "c"}),
    ("add user", "PUT", "users/u", {"password": "a", "tags": "monitoring"}),
    ("change password", "PUT", "users/u", {"password": "b", "tags": "monitoring"}),
    ("change password and tags", "PUT", "users/u", {"password": "c", "tags": "management"}),
    ("set permission", "PUT", "permissions/v/u", PERMISSIONS),
    ("clear permission", "DELETE", "permissions/v/u", None),
    ("set topic permission", "PUT", "topic-permissions/v/u", {"exchange": "amq.topic", "write": "a", "read": "b"}),
    ("clear topic permission", "DELETE", "topic-permissions/v/u", None),
    ("set vhost limit", "PUT", "vhost-limits/v/max-queues", {"value": 50}),
    ("clear vhost limit", "DELETE", "vhost-limits/v/max-queues", None),
    ("set user limit", "PUT", "user-limits/u/max-channels", {"value": 50}),
    ("clear user limit", "DELETE", "user-limits/u/max-channels", None),
    ("set policy", "PUT", "policies/v/p", POLICY),
    ("clear policy", "DELETE", "policies/v/p", None),
    ("set operator policy", "PUT", "operator-policies/v/p", POLICY),
    ("clear operator policy", "DELETE", "operator-policies/v/p", None),
    ("set parameter", "PUT", "parameters/federation-upstream/v/p", {"value": {"uri": "amqp://", "max-hops": 2}}),
    ("clear parameter", "DELETE", "parameters/federation-upstream/v/p", None),
    ("set global parameter", "PUT", "global-parameters/g", {"value": {"a": 1}}),
    ("clear global parameter", "DELETE", "global-parameters/g", None),
    ("add exchange", "PUT", "exchanges/v/x", {"type": "topic", "arguments": {"alternate-exchange": "y"}}),
    *[
        (f"add {kind} queue", "PUT", f"queues/v/{kind}", {"durable": True, "arguments": {"x-queue-type": kind}})
        for kind in ("classic", "quorum", "stream")
    ],
    ("bind queue", "POST", "bindings/v/e/x/q/classic", {"routing_key": "k", "arguments": {"a": 1}}),
    ("bind exchange", "POST", "bindings/v/e/x/e/amq.direct", {"routing_key": "k"}),
    ("unbind exchange", "DELETE", "bindings/v/e/x/e/amq.direct/k", None),
    ("set matching policy", "PUT", "policies/v/p", {**POLICY, "pattern": "^classic$"}),
    ("clear matching policy", "DELETE", "policies/v/p", None),
    ("set matching operator policy", "PUT", "operator-policies/v/p", {**POLICY, "pattern": "^quorum$"}),
    ("clear matching operator policy", "DELETE", "operator-policies/v/p", None),
    ("set exchange policy", "PUT", "policies/v/p", {**EXCHANGE_POLICY, "pattern": "^with-policy$"}),
    ("add exchange with policy", "PUT", "exchanges/v/with-policy", {"type": "direct", "durable": True}),
    ("clear exchange policy", "DELETE", "policies/v/p", None),
    ("purge queue", "DELETE", "queues/v/classic/contents", None),
    *[(f"delete {kind} queue", "DELETE", f"queues/v/{kind}", None) for kind in ("classic", "quorum", "stream")],
    ("delete exchange", "DELETE", "exchanges/v/x", None),
    ("set permission again", "PUT", "permissions/v/u", PERMISSIONS),
    ("delete user", "DELETE", "users/u", None),
    ("delete vhost", "DELETE", "vhosts/v", None),
]


@contextmanager
def wire_types() -> Iterator[None]:
    """Makes pika decode each field to a pair of its type's letter and its value."""
    decode = pika.data.decode_value

    def with_type(encoded: bytes, offset: int) -> tuple[tuple[str, Any], int]:
        value, end = decode(encoded, offset)
        return (chr(encoded[offset]), value), end

    pika.data.decode_value = with_type
    try:
        yield
    finally:
        pika.data.decode_value = decode


def shown(name: str, kind: str, value: Any) -> str:
    text = "" if name in VOLATILE else json.dumps(value, sort_keys=True, default=repr)
    text = re.sub(r"<rabbit@[^>]*>", "PID", text)
    text = re.sub(r"(?<=127\.0\.0\.1:)[3-5]\d{4}|(?<=127\.0\.0\.1:)60\d{3}", "PORT", text)
    text = re.sub(r"(?:amq[.]gen-|amq[.]ctag-|(?<=mqtt-subscription-)(?!mqtt))[-\w]+", "GENERATED", text)
    return f"{kind} {text}".strip()


class Recorder:
    def __init__(self) -> None:
        self.channel = pika.BlockingConnection(pika.ConnectionParameters(HOST, heartbeat=0)).channel()
        self.channel.queue_declare("events", durable=True)
        self.channel.queue_bind("events", "amq.rabbitmq.event", "#")
        self.connections: set[tuple[str, str]] = set()
        self.cases: dict[str, Any] = {}
        self.take_until_marker()

    def take(self) -> list[tuple[str, Any]]:
        with wire_types():
            method, properties, body = self.channel.basic_get("events", auto_ack=True)
        if method is None:
            time.sleep(0.02)
            return []
        self.cases["message"] = [method.exchange, properties.delivery_mode, bool(properties.timestamp), len(body)]
        return [(method.routing_key, properties.headers)]

    def take_until_marker(self) -> list[tuple[str, Any]]:
        self.channel.exchange_declare("marker", durable=True)
        self.channel.exchange_delete("marker")
        events: list[tuple[str, Any]] = []
        deadline = time.monotonic() + MARKER_SECONDS
        while not any(key == "exchange.deleted" and headers["name"] == MARKER for key, headers in events):
            if time.monotonic() > deadline:
                raise TimeoutError("the event for the deletion of the marker has not arrived")
            events += self.take()
        return events

    @contextmanager
    def step(self, name: str | None, *awaited: str) -> Iterator[None]:
        """Records the events of a block, unless it has no name. `awaited` are the keys that may follow its end."""
        yield
        events: list[tuple[str, Any]] = []
        deadline = time.monotonic() + MISSING_SECONDS
        while set(awaited) - {key for key, _ in events} and time.monotonic() < deadline:
            events += self.take()
        events += self.take_until_marker()
        self.connections |= {headers["name"] for key, headers in events if key == "connection.created"}
        for key, headers in events if name else []:
            # RabbitMQ also reports the end of a refused AMQP 0-9-1 connection, at some later time.
            was_refused = key == "connection.closed" and headers["name"] not in self.connections
            if was_refused or headers.get("name") == MARKER:
                continue
            self.cases[f"{name}: {key}"] = self.cases.get(f"{name}: {key}", 0) + 1
            for header, (kind, value) in headers.items():
                case = f"{name}: {key} {header}"
                self.cases[case] = sorted({*self.cases.get(case, []), shown(header, kind, value)})


def use_protocol(broker: Broker, recorder: Recorder, name: str) -> None:
    is_mqtt, has_channel = name.startswith("mqtt"), name.startswith(("amqp091", "stomp"))
    with recorder.step(None):
        add_user(broker, name)
        broker.api("PUT", f"queues/%2F/{name}", {"durable": True})
    with recorder.step(f"{name} connect", "connection.created"):
        client = CLIENTS[name](Login(name))
    with recorder.step(f"{name} subscribe", "consumer.created"):
        client.subscribe(name)
    with recorder.step(f"{name} unsubscribe", "binding.deleted" if is_mqtt else "consumer.deleted"):
        client.unsubscribe(name)
    with recorder.step(None):
        client.subscribe(name)
    deletions = ["queue.deleted"] if is_mqtt and "persistent" not in name else ["consumer.deleted"]
    with recorder.step(f"{name} close", "connection.closed", *deletions, *["channel.closed"] * has_channel):
        client.close()
    with recorder.step(f"{name} refusal", "user.authentication.failure"), suppress(Refused):
        CLIENTS[name](Login(name, "wrong"))


def use_channel(recorder: Recorder) -> None:
    with recorder.step(None, "channel.created"):
        client = Amqp091(Login("amqp091"))
    channel = client.channel
    with recorder.step("amqp091 declare"):
        channel.exchange_declare("x", "headers", auto_delete=True, internal=True)
        channel.queue_declare("q", exclusive=True, auto_delete=True, arguments=ARGUMENTS)
        channel.queue_bind("q", "x", "k", {"a": "b"})
    with recorder.step("amqp091 declare passively"):
        channel.exchange_declare("x", passive=True)
        channel.queue_declare("q", passive=True)
    with recorder.step("amqp091 consume exclusively", "consumer.created"):
        channel.basic_consume("q", print, True, True, "tag", {"x-priority": 3, "note": "text"})
    with recorder.step("amqp091 cancel the last consumer", "queue.deleted", "exchange.deleted"):
        channel.basic_cancel("tag")
    with recorder.step(None):
        channel.queue_declare("q", durable=True)
        client.subscribe("q")
    with recorder.step("amqp091 delete a consumed queue", "consumer.deleted"):
        channel.queue_delete("q")
    with recorder.step("amqp091 close channel", "channel.closed"):
        channel.close()
    with recorder.step(None, "connection.closed"):
        client.close()


def awaited_after(step: str) -> list[str]:
    """The events that may follow the response to a step's request."""
    if "matching" not in step:
        return []
    return ["queue.policy.updated" if step.startswith("set") else "queue.policy.cleared"]


def observe(product: Product) -> dict[str, Any]:
    plugins = [*PROTOCOL_PLUGINS, "rabbitmq_event_exchange", "rabbitmq_federation"]
    with product.start(plugins=plugins) as broker:
        recorder = Recorder()
        for name in CLIENTS:
            use_protocol(broker, recorder, name)
        use_channel(recorder)
        for name, method, path, body in REQUESTS:
            with recorder.step(f"api {name}", *awaited_after(name)):
                recorder.cases[f"api {name}"] = broker.api(method, path, body)[0]
        with recorder.step("api refusal"):
            broker.api("GET", "whoami", login="guest:wrong")
        with recorder.step("clear password"):
            broker.run("rabbitmqctl", "clear_password", "amqp091").check_returncode()
        with recorder.step("disk alarm", "alarm.set", "alarm.cleared"):
            for limit in ("1000000GB", "1MB"):
                broker.run("rabbitmqctl", "set_disk_free_limit", limit).check_returncode()
        return recorder.cases
