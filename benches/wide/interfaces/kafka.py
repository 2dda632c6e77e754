"""Kafka's protocol, through confluent-kafka."""

from collections.abc import Iterator
from contextlib import closing

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaException,
    Message,
    Producer,
    ShareConsumer,
    TopicPartition,
)
from trial import Trial

TIMEOUT_SECONDS = 10


def new_producer(trial: Trial, settings: dict[str, str]) -> Producer:
    producer = Producer({"bootstrap.servers": trial.address, **settings})
    producer.list_topics(trial.name, TIMEOUT_SECONDS)
    return producer


def new_consumer(trial: Trial) -> Consumer:
    settings = {"group.id": trial.name, "group.protocol": "consumer", "enable.auto.commit": "false"}
    consumer = Consumer({"bootstrap.servers": trial.address, **settings})
    consumer.list_topics(trial.name, TIMEOUT_SECONDS)
    return consumer


def poll(trial: Trial, consumer: Consumer) -> Iterator[list[Message]]:
    """Yields batches until all records have arrived, or no more do."""
    missing = trial.expected
    while missing and (messages := consumer.consume(min(missing, 500), TIMEOUT_SECONDS)):
        for message in messages:
            if message.error():
                raise KafkaException(message.error())
        missing -= len(messages)
        yield messages


def produce(trial: Trial) -> None:
    producer = new_producer(trial, {"enable.idempotence": "true"})
    with trial.timed():
        for key, value in trial.records:
            producer.produce(trial.name, value, key)
        producer.flush(TIMEOUT_SECONDS)


def replay(trial: Trial) -> int:
    with closing(new_consumer(trial)) as consumer, trial.timed():
        consumer.assign([TopicPartition(trial.name, 0, OFFSET_BEGINNING)])
        return sum(map(len, poll(trial, consumer)))


def consume(trial: Trial) -> int:
    with closing(new_consumer(trial)) as consumer, trial.timed():
        consumer.subscribe([trial.name])
        received = sum(map(len, poll(trial, consumer)))
        consumer.commit(asynchronous=False)
    return received


def transform(trial: Trial) -> None:
    producer = new_producer(trial, {"transactional.id": trial.name})
    producer.init_transactions(TIMEOUT_SECONDS)
    producer.list_topics(trial.output, TIMEOUT_SECONDS)
    with closing(new_consumer(trial)) as consumer, trial.timed():
        consumer.subscribe([trial.name])
        for messages in poll(trial, consumer):
            producer.begin_transaction()
            for message in messages:
                producer.produce(trial.output, message.value(), message.key())
            offsets = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
            producer.commit_transaction(TIMEOUT_SECONDS)


def work(trial: Trial) -> int:
    received = 0
    settings = {"group.id": trial.name, "fetch.wait.max.ms": "10", "log_level": "3"}
    consumer = ShareConsumer({"bootstrap.servers": trial.address, **settings})
    with closing(consumer), trial.timed():
        consumer.subscribe([trial.name])
        # Each poll accepts the jobs of the previous one.
        while received < trial.expected:
            received += sum(not message.error() for message in consumer.poll(1))
        consumer.commit_sync()
    return received
