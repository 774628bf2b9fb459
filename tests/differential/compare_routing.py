"""Which subscribers get a message, and under which name, for all protocols and unusual topics and keys.

A case exists only for a message that arrives. Its name ends with the traits of its inputs, so that an intended
difference can be listed without covering others.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pika

from brokers import HOST, Broker, Product
from routing_clients import Amqp10, Mqtt, Stomp

Cases = dict[str, Any]
# It returns the name and the body of the next message.
Receive = Callable[[], tuple[str, str]]
END = "end"


def joined(separator: str, words: Sequence[str], *lengths: int) -> list[str]:
    return [separator.join(it) for length in lengths for it in itertools.product(words, repeat=length)]


def unique(names: Sequence[str]) -> list[str]:
    return sorted(set(names) - {""})


TOPICS = unique(joined("/", ["a", "b", "a.b", "*", "$a", "", "é"], 1, 2) + joined("/", ["a", "b"], 3))
KEYS = unique(joined(".", ["a", "b", "a/b", "*", "$a", "", "a+"], 1, 2) + joined(".", ["a", "b"], 3) + ["é", "a.#"])
PREFIXES = joined("/", ["a", "b", "a.b", "*", "$a", "", "+"], 1, 2)
FILTERS = unique(PREFIXES + [f"{it}/#" for it in PREFIXES if "/" not in it] + ["#", "a.*.b", "a/b/a", "+/+/+", "é"])
PATTERNS = unique(joined(".", ["a", "*", "#", "a/b"], 1, 2) + ["a.b", "a.b.a", "*.*.*", "#.b.#", "$a.#"])
SPARKPLUG_TOPICS = ["spBv1.0/g/NCMD/e", "spBv1/0/g/NCMD/e", "spBv1.0/g.h/NCMD/e", "spCv1.0/g/NCMD/e"]
SPARKPLUG_KEYS = ["spBv1.0.g.NCMD.e", "spBv1___0.g.NCMD.e", "spBv1___0.g.h.NCMD.e"]
SPARKPLUG_FILTERS = ["spBv1.0/#", "spBv1.0/+/NCMD/#", "spBv1.0/g.h/#", "+/g/#"]


def key_of(name: str) -> str:
    return name.replace("/", ".").replace("+", "*")


def has_words_of(pattern: Sequence[str], key: Sequence[str]) -> bool:
    if not pattern:
        return not key
    if pattern[0] == "#":
        return any(has_words_of(pattern[1:], key[at:]) for at in range(len(key) + 1))
    return bool(key) and pattern[0] in ("*", key[0]) and has_words_of(pattern[1:], key[1:])


def traits(sender: str, name: str, receiver: str, subscription: str) -> str:
    key = key_of(name) if sender == "mqtt" else name
    pattern = key_of(subscription) if receiver in ("mqtt", "imported") else subscription
    found = {
        "by-key": has_words_of(pattern.split("."), key.split(".")),
        "dollar": name.startswith("$"),
        "dotted-filter": receiver == "mqtt" and "." in subscription,
        "dotted-topic": sender == "mqtt" and "." in name,
        "invalid-topic": sender != "mqtt" and (not name or "+" in name or "#" in name),
        "slash-in-key": sender != "mqtt" and "/" in name,
        "star-filter": receiver == "mqtt" and "*" in subscription,
        "star-in-name": "*" in name,
    }
    return " ".join(
        trait if applies else "no-key-match" for trait, applies in found.items() if applies or trait == "by-key"
    )


def until_end(receive: Receive, end: str = END) -> Iterator[tuple[str, str]]:
    while (message := receive())[1] != end:
        if not message[1].startswith(END):
            yield message


class Node:
    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.channel = pika.BlockingConnection(pika.ConnectionParameters(HOST, heartbeat=0)).channel()
        self.channel.confirm_delivery()
        self.ids = (f"client{number}" for number in itertools.count())
        self.clients: list[Mqtt] = []

    def connect(self, client_id: str, is_clean: bool = True) -> Mqtt:
        """The client stays connected, because RabbitMQ refuses a publish whose queue is just being deleted."""
        self.clients.append(Mqtt(client_id, is_clean))
        return self.clients[-1]

    def publish(self, key: str, body: str, exchange: str = "amq.topic", **properties: Any) -> None:
        self.channel.basic_publish(exchange, key, body.encode(), pika.BasicProperties(**properties))

    def mqtt(self, topic_filter: str) -> Receive:
        client = self.connect(next(self.ids))
        client.subscribe(topic_filter, END)
        return client.receive

    def imported_session(self, topic_filter: str) -> Mqtt:
        """Resumes a session whose queue and bindings are those that RabbitMQ exports."""
        client_id = next(self.ids)
        queue = f"mqtt-subscription-{client_id}qos1"
        # RabbitMQ needs the expiry as a 64-bit number, which pika does not send.
        self.broker.api("PUT", f"queues/%2F/{queue}", {"durable": True, "arguments": {"x-expires": 86_400_000}})
        for it in (key_of(topic_filter), END):
            self.channel.queue_bind(queue, "amq.topic", it)
        return self.connect(client_id, is_clean=False)

    def amqp(self, pattern: str) -> Receive:
        queue = self.channel.queue_declare("", exclusive=True).method.queue
        for it in (pattern, END):
            self.channel.queue_bind(queue, "amq.topic", it)

        def receive() -> tuple[str, str]:
            method, _, body = self.channel.basic_get(queue, auto_ack=True)
            return (method.routing_key, body.decode()) if method and body else ("", END)

        return receive


def matrix(
    node: Node, topics: Sequence[str], keys: Sequence[str], filters: Sequence[str], patterns: Sequence[str]
) -> Cases:
    """Every name from every protocol, to every subscription of every protocol."""
    receivers = {("mqtt", it): node.mqtt(it) for it in filters}
    receivers |= {("amqp", it): node.amqp(it) for it in patterns}
    for topic_filter in filters:
        if "." in topic_filter and "*" not in topic_filter and not topic_filter.startswith("sp"):
            receivers["imported", topic_filter] = node.imported_session(topic_filter).receive
    for pattern in patterns:
        if "/" not in pattern:
            client = Stomp()
            client.subscribe(pattern)
            receivers["stomp", pattern] = client.receive
    senders: list[tuple[str, Callable[[str, str], None], Sequence[str]]] = [
        ("mqtt", Mqtt("sender").publish, topics),
        ("amqp", node.publish, ["", *keys]),
        ("amqp10", Amqp10().publish, keys),
        ("stomp", Stomp().publish, keys),
    ]
    for sender, publish, names in senders:
        for name in names:
            publish(name, f"{sender}|{name}")
    node.publish(END, END)
    cases: Cases = {}
    for (receiver, subscription), receive in receivers.items():
        end = END
        if receiver == "stomp":
            # A STOMP subscription has a queue of its own, so its last message must match its pattern.
            end = f"{END} {subscription}"
            node.publish(subscription.replace("*", "z").replace("#", "z"), end)
        for shown, body in until_end(receive, end):
            sender, name = body.split("|")
            case = (
                f"{sender} to {receiver}: {name!r} to {subscription!r}: {traits(sender, name, receiver, subscription)}"
            )
            cases[f"copies, {case}"] = cases.get(f"copies, {case}", 0) + 1
            cases[f"name, {case}"] = shown
    return cases


def queue_names(node: Node) -> Cases:
    """Messages to the queue names of every kind of session."""
    cases: Cases = {}
    stomp, amqp10 = Stomp(), Amqp10()
    senders: dict[str, Callable[[str], None]] = {
        "amqp": lambda queue: node.publish(queue, queue, exchange=""),
        "cc": lambda queue: node.publish("nowhere", queue, exchange="", headers={"CC": [queue]}),
        "stomp": lambda queue: stomp.send_to(f"/amq/queue/{queue}", queue),
        "amqp10": lambda queue: amqp10.send_to(f"/queues/{queue}", queue),
    }
    for sender, is_clean, levels, suffix in itertools.product(
        senders, (True, False), ((0,), (1,), (0, 1)), ("", ".x/" + "y" * 80)
    ):
        if suffix and sender != "amqp":
            continue
        client_id = next(node.ids) + suffix
        client = node.connect(client_id, is_clean)
        for qos in levels:
            client.subscribe(f"{END}/{client_id}/{qos}".replace(".", ""), qos=qos)
        # Only AMQP 0-9-1 tolerates a missing queue.
        for qos in (0, 1) if sender in ("amqp", "cc") else levels:
            senders[sender](f"mqtt-subscription-{client_id}qos{qos}")
        for qos in levels:
            node.publish(key_of(f"{END}/{client_id}/{qos}".replace(".", "")), END)
        reached = sorted(body[-4:] for _ in levels for _, body in until_end(client.receive))
        session = f"{'clean' if is_clean else 'persistent'} session at QoS {' and '.join(map(str, levels))}"
        cases[f"queue name, {sender} to a {session}{', long identifier' * bool(suffix)}"] = reached
    return cases


def indirect(node: Node) -> Cases:
    """Keys that reach the topic exchange in a header, through another exchange, or as a dead letter."""
    channel, cases = node.channel, {}
    channel.exchange_declare("front", "fanout")
    channel.exchange_bind("amq.topic", "front")
    channel.exchange_declare("empty", "direct", arguments={"alternate-exchange": "amq.topic"})
    channel.queue_declare("dying", durable=True, arguments={"x-dead-letter-exchange": "amq.topic"})
    channel.queue_bind("dying", "amq.fanout")

    def dead_letter(key: str, body: str) -> None:
        node.publish(key, body, exchange="amq.fanout")
        method, _, _ = channel.basic_get("dying")
        assert method
        channel.basic_reject(method.delivery_tag, requeue=False)

    paths: dict[str, Callable[[str, str], None]] = {
        "CC": lambda key, body: node.publish("other", body, headers={"CC": [key]}),
        "BCC": lambda key, body: node.publish("other", body, headers={"BCC": [key]}),
        "exchange binding": lambda key, body: node.publish(key, body, exchange="front"),
        "alternate exchange": lambda key, body: node.publish(key, body, exchange="empty"),
        "dead letter": dead_letter,
    }
    for (path, publish), shape in itertools.product(paths.items(), ("{}/x/y", "{}.x/y", "{}.x/+", "{}.*.y")):
        name = next(node.ids)
        receive = node.mqtt(shape.format(name))
        publish(f"{name}.x.y", "message")
        publish(END, END)
        # Dead-lettering is asynchronous, so an end marker that nobody waits for could reach the next case.
        cases[f"{path} to mqtt {shape.format('a')!r}"] = [body for _, body in until_end(receive)]
    return cases


def changes_after_import(node: Node) -> Cases:
    cases = {}
    for topic_filter, action in itertools.product(("{}.x/y", "{}/x/y", "{}.x/#"), ("subscribe", "unsubscribe")):
        name = next(node.ids)
        client = node.imported_session(topic_filter.format(name))
        getattr(client, action)(topic_filter.format(name))
        node.publish(f"{name}.x.y", "message")
        node.publish(END, END)
        copies = len(list(until_end(client.receive)))
        cases[f"{action} {topic_filter.format('a')!r} after an import"] = [client.is_resumed, copies]
    return cases


def observe(product: Product) -> Cases:
    with product.start() as broker:
        node = Node(broker)
        cases = matrix(node, TOPICS, KEYS, FILTERS, PATTERNS)
    with product.start("mqtt.sparkplug = true") as broker:
        node = Node(broker)
        cases |= queue_names(node) | indirect(node) | changes_after_import(node)
        found = matrix(node, SPARKPLUG_TOPICS, SPARKPLUG_KEYS, SPARKPLUG_FILTERS, ["spBv1___0.#", "spBv1.0.#"])
        return cases | {f"{case} sparkplug": value for case, value in found.items()}
