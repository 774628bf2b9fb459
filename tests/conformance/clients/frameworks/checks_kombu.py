"""Checks Kombu's SimpleQueue, which has the interface of a Python queue."""

from harness import WAIT_SECONDS, Context, check, equal
from kombu import Connection


@check
def kombu_simple_queue(c: Context):
    with Connection(c.url) as connection:
        queue = connection.SimpleQueue(c.name)
        queue.put({"hello": "world"})
        queue.put("second")
        for expected in ({"hello": "world"}, "second"):
            message = queue.get(block=True, timeout=WAIT_SECONDS)
            equal(message.payload, expected, "what was got")
            message.ack()
        equal(queue.qsize(), 0, "messages left")
        queue.close()
