"""Checks message TTL and queue expiry."""

import pika
from harness import Context, check, depth, drain, equal, publish


@check
def message_ttl(c: Context):
    ch = c.channel()
    queue = c.queue(ch, arguments={"x-message-ttl": 100})
    publish(ch, "", queue, b"by the queue")
    publish(ch, "", queue, b"by itself", pika.BasicProperties(expiration="60000"))
    equal(depth(ch, queue), (2, 0), "before it is over")
    c.wait("both to expire", lambda: depth(ch, queue) == (0, 0))


@check
def message_ttl_zero(c: Context):
    ch = c.channel()
    queue = c.queue(ch, arguments={"x-message-ttl": 0})
    publish(ch, "", queue, b"nobody waits")
    c.wait("it to expire", lambda: depth(ch, queue) == (0, 0))
    inbox = c.inbox(c.channel(), queue, auto_ack=True)
    publish(ch, "", queue, b"somebody waits")
    equal(inbox.bodies(1), [b"somebody waits"], "what a consumer gets at once")


@check
def queue_expires(c: Context):
    ch = c.channel()
    used = c.queue(ch, arguments={"x-expires": 300})
    unused = c.queue(ch, arguments={"x-expires": 300})
    inbox = c.inbox(c.channel(), used)

    def is_gone():
        other = c.connection.channel()
        try:
            other.queue_bind(unused, "amq.direct")
        except pika.exceptions.ChannelClosedByBroker as error:
            return error.reply_code == 404
        other.close()
        return False

    c.wait("the unused queue to go", is_gone)
    publish(ch, "", used, b"here")
    equal(inbox.bodies(1), [b"here"], "a queue with a consumer stays")
    equal(drain(ch, used), [], "nothing else")
