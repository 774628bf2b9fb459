"""Compares the objects of the management API, while a client of each protocol holds an unacknowledged message.

A case is named `KIND OBJECT` for an object's presence, and `KIND OBJECT: FIELD` for a value or, if it varies, a type.
"""

import fnmatch
import re
import time
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote

from brokers import PROTOCOL_PLUGINS, Broker, Product, eventually
from sample_clients import CLIENTS, Amqp091, Login, add_user

Row = dict[str, Any]
# Only the types of these fields are compared.
VOLATILE = [
    *("*peer_port", "connected_at", "*.rate", "reductions", "garbage_collection.*", "memory", "password_hash"),
    *("recv_*", "send_*"),
]
TAGS = ("exclusive_consumer_tag", "single_active_consumer_tag")
REFRESH_SECONDS = 6
SNAPSHOTS_MAX = 10
# These fields depend on the time since the last message.
TRANSIENT = {"idle_since", "unsettled_seconds", "progress", "stuck_seconds", "stuck_reason"}
POLICY = {"pattern": "^with-policy$", "priority": 3, "definition": {"max-length": 5}}
DEFINITIONS: list[tuple[str, object]] = [
    ("vhosts/v", {"description": "text", "tags": "a,b", "default_queue_type": "quorum"}),
    ("vhosts/unlimited", {}),
    ("vhost-limits/v/max-queues", {"value": 50}),
    ("vhost-limits/v/max-connections", {"value": -1}),
    ("vhost-limits/unlimited/max-queues", {"value": -1}),
    ("users/u", {"password": "a", "tags": "monitoring,other"}),
    ("users/unlimited", {"password_hash": "", "tags": ""}),
    ("user-limits/u/max-channels", {"value": 0}),
    ("user-limits/u/max-connections", {"value": -1}),
    ("user-limits/unlimited/max-channels", {"value": -1}),
    ("permissions/v/u", {"configure": "a", "write": "", "read": "c"}),
    ("topic-permissions/v/u", {"exchange": "amq.topic", "write": "a", "read": "b"}),
    ("policies/%2F/queues", {**POLICY, "apply-to": "queues"}),
    ("policies/%2F/exchanges", {**POLICY, "apply-to": "exchanges", "definition": {"alternate-exchange": "y"}}),
    ("policies/v/defaults", {"pattern": "", "definition": {"expires": 600000}}),
    ("operator-policies/%2F/operator", {**POLICY, "apply-to": "queues", "definition": {"message-ttl": 600000}}),
    ("parameters/federation-upstream/v/upstream", {"value": {"uri": "amqp://", "max-hops": 2}}),
    ("global-parameters/g", {"value": {"a": [1, "b", True]}}),
    ("exchanges/%2F/with-policy", {"type": "topic"}),
    ("exchanges/%2F/x", {"type": "headers", "durable": False, "internal": True, "arguments": {"a": 1}}),
    ("queues/%2F/with-policy", {"durable": True}),
    ("queues/v/of-default-type", {"durable": True}),
    *[(f"queues/%2F/{it}", {"durable": True, "arguments": {"x-queue-type": it}}) for it in ("quorum", "stream")],
    ("queues/%2F/single", {"durable": True, "arguments": {"x-single-active-consumer": True}}),
]
# The fields that identify a row of each list.
LISTS = {
    "connections": ["user"],
    "channels": ["user", "number"],
    "consumers": ["queue.name", "activity_status"],
    "queues": ["name"],
    "exchanges": ["vhost", "name"],
    "bindings": ["source", "destination"],
    "vhosts": ["name"],
    "users": ["name"],
    "permissions": ["vhost", "user"],
    "topic-permissions": ["vhost", "user"],
    "vhost-limits": ["vhost"],
    "user-limits": ["user"],
    "policies": ["name"],
    "operator-policies": ["name"],
    "parameters": ["vhost", "name"],
    "global-parameters": ["name"],
}
# The path of a single object, which has more fields than its row.
DETAILS: dict[str, Callable[[Row], list[str]]] = {
    "connections": lambda row: [row["name"]],
    "channels": lambda row: [row["name"]],
    "queues": lambda row: [row["vhost"], row["name"]],
    "exchanges": lambda row: [row["vhost"], row["name"] or "amq.default"],
}


def fields(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """The leaves of a JSON value. Objects in a list share a path, because their order is undefined."""
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from fields(item, f"{path}.{key}" if path else key)
    elif isinstance(value, list) and value and isinstance(value[0], dict):
        for item in value:
            yield from fields(item, f"{path}.each")
    else:
        yield path, value


def stable(path: str, value: Any) -> Any:
    if any(fnmatch.fnmatchcase(path, pattern) for pattern in VOLATILE):
        return "a number" if type(value) in (int, float) else f"a {type(value).__name__}"
    if not isinstance(value, str):
        # JSON has only one type of number.
        return int(value) if isinstance(value, float) and value.is_integer() else value
    value = re.sub(r"<rabbit@[^>]*>", "PID", re.sub(r":\d+ ->", ":PORT ->", value))
    return re.sub(r"rabbitmq-cluster-id-.*|amq[.](gen|ctag)-.*|(?<=mqtt-subscription-)(?!mqtt).*", "GENERATED", value)


def record(cases: dict[str, Any], name: str, row: Any) -> None:
    cases[name] = "exists"
    found: dict[str, list[Any]] = {}
    for path, value in fields(row):
        if path.rpartition(".")[2] not in TRANSIENT:
            found.setdefault(path, []).append(stable(path, value))
    for path, values in found.items():
        cases[f"{name}: {path}"] = values[0] if len(values) == 1 else sorted(values, key=repr)


def use_channels(client: Amqp091) -> None:
    """Adds a channel for each kind of consumer, and one with an open transaction."""
    client.channel.queue_declare("exclusive", exclusive=True, auto_delete=True)
    client.channel.queue_bind("exclusive", "x", "k", {"x-match": "any", "a": 1})
    client.channel.exchange_bind("x", "with-policy", "a.#")
    consumers: list[tuple[str, dict[str, Any]]] = [
        ("exclusive", {"auto_ack": True, "exclusive": True}),
        ("quorum", {"arguments": {"x-priority": 3}}),
        ("stream", {"arguments": {"x-stream-offset": "first"}}),
        ("with-policy", {"arguments": {"note": "text"}}),
        ("single", {}),
        ("single", {}),
    ]
    for queue, options in consumers:
        channel = client.connection.channel()
        channel.basic_qos(prefetch_count=3)
        channel.basic_consume(queue, print, consumer_tag=f"{queue}-{channel.channel_number}", **options)
    channel = client.connection.channel()
    channel.tx_select()
    channel.basic_publish("", "quorum", b"body")


def snapshot(broker: Broker) -> dict[str, Any]:
    cases: dict[str, Any] = {}
    # The brokers name the queues of MQTT sessions differently. Each client's filter is its own name.
    bindings = broker.api("GET", "exchanges/%2F/amq.topic/bindings/source")[1]
    sessions = {it["destination"]: it["routing_key"] for it in bindings}
    for kind, keys in LISTS.items():
        for row in broker.api("GET", kind)[1]:
            parts = [dict(fields(row))[key] for key in keys]
            name = " ".join([kind, *(str(sessions.get(part, part)) for part in parts)])
            record(cases, name, row)
            if kind in DETAILS:
                path = "/".join([kind, *(quote(part, safe="") for part in DETAILS[kind](row))])
                own = {key: value for key, value in broker.api("GET", path)[1].items() if key not in row}
                record(cases, f"one of {name}", own or {"name": "has only the fields of its row"})
            if row.get("protocol") == "AMQP 1-0":
                path = f"connections/{quote(row['name'], safe='')}/sessions"
                record(cases, "sessions amqp10", broker.api("GET", path)[1][0])
    for row in broker.api("GET", f"queues?columns=name,{','.join(TAGS)}")[1]:
        cases |= {f"column {tag} of {row['name']}": row[tag] for tag in TAGS if row.get(tag)}
    return cases


def observe(product: Product) -> dict[str, Any]:
    plugins = [*PROTOCOL_PLUGINS, "rabbitmq_federation"]
    with product.start("collect_statistics_interval = 1000\ncluster_name = sample", plugins) as broker:
        statuses = {f"PUT {path}": broker.api("PUT", path, body)[0] for path, body in DEFINITIONS}
        clients = []
        for name, connect in CLIENTS.items():
            add_user(broker, name)
            if not name.startswith("mqtt"):
                broker.api("PUT", f"queues/%2F/{name}", {"durable": True})
            clients.append(connect(Login(name)))
            clients[-1].subscribe(name)
            clients[-1].publish(name)
        add_user(broker, "channels")
        client = Amqp091(Login("channels"))
        use_channels(client)

        # Statistics arrive late. They are complete once they show the last message, and stop changing.
        def is_counted() -> bool:
            queues, channels = broker.api("GET", "queues")[1], broker.api("GET", "channels")[1]
            held = sum(it.get("messages_unacknowledged", 0) for it in queues)
            has_transaction = any(it.get("messages_uncommitted") for it in channels)
            return held == len(CLIENTS) and has_transaction and all("messages" in it for it in queues)

        eventually(is_counted, 60)
        return {**statuses, **settled(broker)}


def settled(broker: Broker) -> dict[str, Any]:
    """The first snapshot that equals the one before it. Both brokers refresh their statistics in between."""
    after = snapshot(broker)
    for _ in range(SNAPSHOTS_MAX):
        time.sleep(REFRESH_SECONDS)
        before, after = after, snapshot(broker)
        if before == after:
            return after
    raise TimeoutError(f"these cases keep changing: {[it for it in after if before.get(it) != after[it]]}")
