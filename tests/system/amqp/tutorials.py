"""The situations of RabbitMQ's tutorials, with pika: `tutorials.py URL... [CA_FILE]`.

Publishers use the first URL, and consumers use the other ones.
"""

import faulthandler
import multiprocessing
import os
import secrets
import ssl
import sys

import pika

URLS = [argument for argument in sys.argv[1:] if "://" in argument]
CA_FILE = next((argument for argument in sys.argv[1:] if "://" not in argument), None)
# Part of each name, so that the program can run again on the same servers.
RUN = secrets.token_hex(4)
WAIT_SECONDS = 30
QUORUM = {"x-queue-type": "quorum"}
PERSISTENT = pika.BasicProperties(delivery_mode=pika.DeliveryMode.Persistent)


def expect(what, found, expected):
    if found != expected:
        raise AssertionError(f"{what}: expected {expected!r}, but found {found!r}")


def connect(node):
    """Opens a connection, and returns a channel of it."""
    parameters = pika.URLParameters(URLS[node % len(URLS)])
    if parameters.ssl_options:
        context = ssl.create_default_context(cafile=CA_FILE)
        parameters.ssl_options = pika.SSLOptions(context, parameters.host)
    return pika.BlockingConnection(parameters).channel()


def close(*channels):
    for channel in channels:
        channel.connection.close()


class Consumer:
    """A consumer with a connection of its own. It keeps deliveries until `next` returns them."""

    def __init__(self, channel, queue, auto_ack=False):
        self.channel = channel
        self.queue = queue
        self.deliveries = []
        channel.basic_consume(queue, self.on_delivery, auto_ack=auto_ack)

    def on_delivery(self, _channel, method, properties, body):
        self.deliveries.append((method, properties, body.decode()))

    def next(self):
        for _ in range(10 * WAIT_SECONDS):
            if self.deliveries:
                return self.deliveries.pop(0)
            self.channel.connection.process_data_events(time_limit=0.1)
        raise AssertionError(f"{self.queue} has delivered nothing for {WAIT_SECONDS} seconds")


def hello():
    queue = f"hello-{RUN}"
    sender = connect(0)
    sender.queue_declare(queue, durable=True, arguments=QUORUM)
    sender.basic_publish("", queue, "hello")
    # The message must survive although the sender does not wait for a confirm.
    close(sender)

    receiver = connect(1)
    receiver.queue_declare(queue, durable=True, arguments=QUORUM)
    method, _, body = Consumer(receiver, queue, auto_ack=True).next()
    expect("the message", (method.exchange, method.routing_key, body), ("", queue, "hello"))
    receiver.queue_delete(queue)
    close(receiver)


def start_worker(node, queue):
    channel = connect(node)
    channel.queue_declare(queue, durable=True, arguments=QUORUM)
    channel.basic_qos(prefetch_count=1)
    return Consumer(channel, queue)


def take_a_task_and_die(queue):
    _, _, task = start_worker(2, queue).next()
    expect("the task of the worker that dies", task, "1")
    # The worker closes neither its channel nor its connection.
    os._exit(0)


def work_queue():
    queue = f"tasks-{RUN}"
    sender = connect(0)
    sender.queue_declare(queue, durable=True, arguments=QUORUM)
    for task in range(10):
        sender.basic_publish("", queue, str(task), PERSISTENT)

    slow = start_worker(1, queue)
    slow_delivery, _, task = slow.next()
    expect("the task of the slow worker", task, "0")

    dying = multiprocessing.get_context("fork").Process(target=take_a_task_and_die, args=[queue])
    dying.start()
    dying.join()
    expect("the exit code of the worker that dies", dying.exitcode, 0)

    # The slow worker has reached its prefetch count, so the fast worker gets all other tasks.
    fast = start_worker(0, queue)
    done = []
    for _ in range(9):
        delivery, properties, task = fast.next()
        expect("the delivery mode", properties.delivery_mode, 2)
        done.append((int(task), delivery.redelivered))
        fast.channel.basic_ack(delivery.delivery_tag)
    expect("the tasks, and which came again", sorted(done), [(n, n == 1) for n in range(1, 10)])
    slow.channel.basic_ack(slow_delivery.delivery_tag)
    close(slow.channel, fast.channel)
    expect("the remaining tasks", sender.queue_delete(queue).method.message_count, 0)
    close(sender)


def route(kind, keys, subscriptions):
    """Publishes each key. A subscription is a list of binding keys, and the keys that match."""
    exchange = f"{kind}-{RUN}"
    subscribers = []
    for node, (bindings, _) in enumerate(subscriptions, start=1):
        channel = connect(node)
        channel.exchange_declare(exchange, kind)
        queue = channel.queue_declare("", exclusive=True).method.queue
        for binding in bindings:
            channel.queue_bind(queue, exchange, binding)
        subscribers.append(Consumer(channel, queue, auto_ack=True))

    publisher = connect(0)
    publisher.exchange_declare(exchange, kind)
    for key in keys:
        publisher.basic_publish(exchange, key, f"about {key}")
    for subscriber, (bindings, expected) in zip(subscribers, subscriptions):
        # A channel keeps its order, so no message can follow this one.
        publisher.basic_publish("", subscriber.queue, "end")
        received = []
        while True:
            method, _, body = subscriber.next()
            if body == "end":
                break
            expect("the exchange", method.exchange, exchange)
            expect("the body", body, f"about {method.routing_key}")
            received.append(method.routing_key)
        expect(f"the keys for the bindings {bindings}", received, expected)
        close(subscriber.channel)
    publisher.exchange_delete(exchange)
    close(publisher)


def fanout():
    keys = ["", "first", "second"]
    route("fanout", keys, [([""], keys), (["ignored"], keys)])


def direct_routing():
    keys = ["info", "error", "debug", "warning", "error"]
    subscriptions = [
        (["error"], ["error", "error"]),
        (["info", "warning", "error"], ["info", "error", "warning", "error"]),
    ]
    route("direct", keys, subscriptions)


def topics():
    keys = ["eu.book.paid", "us.book.sent", "eu", "us.pen.paid", "eu.pen.paid.late", "book"]
    subscriptions = [
        (["*.book.*"], ["eu.book.paid", "us.book.sent"]),
        # The first key matches both bindings, and must arrive once.
        (["*.*.paid", "eu.#"], ["eu.book.paid", "eu", "us.pen.paid", "eu.pen.paid.late"]),
        (["#"], keys),
    ]
    route("topic", keys, subscriptions)


def rpc():
    queue = f"squares-{RUN}"
    server = start_worker(1, queue)
    channel = connect(0)
    responses = channel.queue_declare("", exclusive=True).method.queue
    client = Consumer(channel, responses, auto_ack=True)
    for number in range(5):
        request = pika.BasicProperties(reply_to=client.queue, correlation_id=f"call-{number}")
        client.channel.basic_publish("", queue, str(number), request)

        delivery, request, body = server.next()
        response = pika.BasicProperties(correlation_id=request.correlation_id)
        server.channel.basic_publish("", request.reply_to, str(int(body) ** 2), response)
        server.channel.basic_ack(delivery.delivery_tag)

        _, response, body = client.next()
        expect("the response", (response.correlation_id, body), (f"call-{number}", str(number**2)))
    server.channel.queue_delete(queue)
    close(client.channel, server.channel)


def publisher_confirms():
    queue = f"confirmed-{RUN}"
    publisher = connect(0)
    publisher.queue_declare(queue, durable=True, arguments=QUORUM)
    publisher.confirm_delivery()
    bodies = [str(number) for number in range(50)]
    for body in bodies:
        publisher.basic_publish("", queue, body, PERSISTENT, mandatory=True)
    try:
        publisher.basic_publish("", f"missing-{RUN}", "lost", mandatory=True)
    except pika.exceptions.UnroutableError as error:
        returned = [(message.method.reply_code, message.body) for message in error.messages]
        expect("the returned messages", returned, [(312, b"lost")])
    else:
        raise AssertionError("a mandatory message without a queue was confirmed, but not returned")

    consumer = Consumer(connect(1), queue, auto_ack=True)
    expect("the confirmed messages", [consumer.next()[2] for _ in bodies], bodies)
    close(consumer.channel)
    publisher.queue_delete(queue)
    close(publisher)


# pika waits for the response to a method without a time limit.
faulthandler.dump_traceback_later(4 * WAIT_SECONDS, exit=True)
for situation in [hello, work_queue, fanout, direct_routing, topics, rpc, publisher_confirms]:
    situation()
    print(f"passed: {situation.__name__}", flush=True)
