"""AMQP 0-9-1, through pika."""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pika
from pika.adapters.blocking_connection import BlockingChannel
from trial import Record, Trial

PERSISTENT = pika.BasicProperties(delivery_mode=2)
PREFETCH = 200
REPLY_QUEUE = "amq.rabbitmq.reply-to"


@contextmanager
def timed(trial: Trial) -> Iterator[BlockingChannel]:
    with pika.BlockingConnection(pika.URLParameters(f"amqp://{trial.address}")) as connection:
        channel = connection.channel()
        with trial.timed():
            yield channel


def produce(trial: Trial) -> None:
    trial.admin.create_queue(trial.name, trial.name)
    publish_confirmed(trial, "", [Record(trial.name.encode(), value) for _, value in trial.records])


def publish(trial: Trial) -> None:
    publish_confirmed(trial, trial.name, trial.records)


def publish_confirmed(trial: Trial, exchange: str, records: list[Record]) -> None:
    """Pipelines the messages, and waits for all confirms."""
    unconfirmed = deque(range(1, len(records) + 1))

    def on_confirm(frame: Any) -> None:
        tag = frame.method.delivery_tag
        if not frame.method.multiple:
            unconfirmed.remove(tag)
        while frame.method.multiple and unconfirmed and unconfirmed[0] <= tag:
            unconfirmed.popleft()

    with timed(trial) as channel:
        # The blocking channel would wait for each confirm, unlike the channel that it wraps.
        channel._impl.confirm_delivery(on_confirm, lambda _: None)
        for key, value in records:
            channel.basic_publish(exchange, key.decode(), value, PERSISTENT)
        while unconfirmed:
            channel.connection.process_data_events(0.005)


def work(trial: Trial) -> int:
    received = 0
    with timed(trial) as channel:
        channel.basic_qos(prefetch_count=PREFETCH)
        for delivery, _, _ in channel.consume(trial.name, inactivity_timeout=5):
            if not delivery or not delivery.delivery_tag:
                break
            channel.basic_ack(delivery.delivery_tag)
            received += 1
            if received == trial.expected:
                break
        channel.close()
    return received


def request(trial: Trial) -> int:
    def echo(channel: BlockingChannel, delivery: Any, properties: Any, body: bytes) -> None:
        channel.basic_publish("", properties.reply_to, body)
        channel.basic_ack(delivery.delivery_tag)

    replies: list[bytes] = []
    properties = pika.BasicProperties(delivery_mode=2, reply_to=REPLY_QUEUE)
    with timed(trial) as channel:
        channel.basic_consume(trial.name, echo)
        channel.basic_consume(REPLY_QUEUE, lambda *reply: replies.append(reply[3]), auto_ack=True)
        for sent, (_, value) in enumerate(trial.records, 1):
            channel.basic_publish("", trial.name, value, properties)
            while len(replies) < sent:
                channel.connection.process_data_events(1)
    return sum(reply == value for reply, (_, value) in zip(replies, trial.records, strict=True))
