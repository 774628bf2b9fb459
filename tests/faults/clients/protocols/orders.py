"""Publishes, consumes and makes a request with Qpid Proton, before and after its node is killed.

The argument lists the nodes' addresses. The caller kills the first node after `ready`, and sends a line.
"""

import sys

from proton import Message
from proton.utils import BlockingConnection

LIMIT_SECONDS = 100
received: set[int] = set()


def run(node: str, numbers: range, wanted: int) -> BlockingConnection:
    connection = BlockingConnection(f"amqp://guest:guest@{node}", LIMIT_SECONDS, allowed_mechs="PLAIN")
    sender = connection.create_sender(None, name="sender")
    for number in numbers:
        sender.send(Message(address="/queues/orders", durable=True, body=number))
    orders = connection.create_receiver("/queues/orders", credit=5)
    while len(received) < wanted:
        received.add(orders.receive().body)
        orders.accept()

    replies = connection.create_receiver(None, dynamic=True, name="replies")
    requests = connection.create_receiver(f"/queues/requests-{numbers.start}")
    sender.send(Message(address=requests.source.address, id=node, reply_to=replies.remote_source.address, body="ping"))
    request = requests.receive()
    sender.send(Message(address=request.reply_to, correlation_id=request.id, body=request.body.upper()))
    requests.accept()
    reply = replies.receive()
    assert (reply.correlation_id, reply.body) == (node, "PING"), reply
    return connection


nodes = sys.argv[1].split(",")
# This connection still has unsettled orders when its node is killed.
first = run(nodes[0], range(20), 10)
print("ready", flush=True)
sys.stdin.readline()
run(nodes[1], range(20, 40), 40).close()
assert received == set(range(40)), received
print('{"errors": []}', flush=True)
