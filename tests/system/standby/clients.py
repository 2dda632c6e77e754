"""The Python programs of the tests in `mod.rs`: `clients.py NAME`.

They have the settings and the error handling of an ordinary application. A program that cannot
continue exits, which fails the test.
"""

import asyncio
import functools
import itertools
import os
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable

NAME, PROXY, TOKEN, CA = (os.environ[name] for name in ("NAME", "PROXY", "TOKEN", "QUIPU_CA"))
PAUSE_SECONDS = float(os.environ.get("PAUSE_SECONDS", "0.05"))
AMQP_URL = f"amqps://shop:{TOKEN}@{PROXY}/"
LIBRDKAFKA = {
    "bootstrap.servers": PROXY,
    "security.protocol": "SASL_SSL",
    "ssl.ca.location": CA,
    "sasl.mechanism": "PLAIN",
    "sasl.username": "shop",
    "sasl.password": TOKEN,
}
PURE_PYTHON = {
    "bootstrap_servers": PROXY,
    "security_protocol": "SASL_SSL",
    "sasl_mechanism": "PLAIN",
    "sasl_plain_username": "shop",
    "sasl_plain_password": TOKEN,
}


def show(verb, value):
    os.write(1, f"{verb} {value}\n".encode())


def values():
    for number in itertools.count():
        yield f"{NAME}-{number}"
        time.sleep(PAUSE_SECONDS)


def run(*loops):
    def exit_after(loop):
        try:
            loop()
        except BaseException:
            sys.excepthook(*sys.exc_info())
        os._exit(1)

    for loop in loops:
        threading.Thread(target=exit_after, args=(loop,)).start()
    # asyncio cannot resolve names after the main thread has ended.
    threading.Event().wait()


def receive_with_librdkafka() -> None:
    from confluent_kafka import Consumer

    consumer = Consumer({**LIBRDKAFKA, "group.id": NAME, "auto.offset.reset": "earliest"})
    consumer.subscribe([NAME])
    while True:
        if (message := consumer.poll()) is not None:
            assert not message.error(), message.error()
            show("got", (message.value() or b"").decode())


def confluent():
    from confluent_kafka import Producer

    def on_delivery(error, message):
        assert error is None, error
        show("sent", message.value().decode())

    def send():
        producer = Producer({**LIBRDKAFKA, "enable.idempotence": True})
        for value in values():
            producer.produce(NAME, value, key=value, on_delivery=on_delivery)
            producer.poll(0)

    run(send, receive_with_librdkafka)


def confluent_once() -> None:
    from confluent_kafka import Consumer, KafkaException, Producer

    def retry(call: Callable[..., object], *arguments: object) -> None:
        while True:
            try:
                call(*arguments)
                return
            except KafkaException as error:
                if not error.args[0].retriable():
                    raise

    def transform() -> None:
        group = {"group.id": f"{NAME}-once", "auto.offset.reset": "earliest"}
        consumer = Consumer({**LIBRDKAFKA, **group, "enable.auto.commit": False})
        consumer.subscribe(["numbers"])
        producer = Producer({**LIBRDKAFKA, "transactional.id": NAME})
        retry(producer.init_transactions)
        while True:
            if (message := consumer.poll()) is None:
                continue
            assert not message.error(), message.error()
            value = f"{NAME}-{(message.value() or b'').decode()}"
            positions = consumer.position(consumer.assignment())
            member = consumer.consumer_group_metadata()
            producer.begin_transaction()
            try:
                producer.produce(NAME, value, key=value)
                retry(producer.send_offsets_to_transaction, positions, member)
                retry(producer.commit_transaction)
                show("sent", value)
            except KafkaException as error:
                if not error.args[0].txn_requires_abort():
                    raise
                print("aborting:", error, file=sys.stderr)
                retry(producer.abort_transaction)
                for position in consumer.committed(consumer.assignment()):
                    position.offset = max(position.offset, 0)
                    consumer.seek(position)
            time.sleep(PAUSE_SECONDS)

    run(transform, receive_with_librdkafka)


def kafka_python() -> None:
    import kafka

    def send() -> None:
        producer = kafka.KafkaProducer(**PURE_PYTHON, ssl_cafile=CA)
        for value in values():
            try:
                producer.send(NAME, value.encode(), value.encode()).get()
                show("sent", value)
            except kafka.errors.KafkaError as error:
                print(repr(error), file=sys.stderr)

    def receive() -> None:
        group = {"group_id": NAME, "auto_offset_reset": "earliest"}
        for message in kafka.KafkaConsumer(NAME, **PURE_PYTHON, **group, ssl_cafile=CA):
            show("got", message.value.decode())

    run(send, receive)


def aiokafka() -> None:
    from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
    from aiokafka.errors import KafkaError

    login = {**PURE_PYTHON, "ssl_context": ssl.create_default_context(cafile=CA)}

    async def send() -> None:
        async with AIOKafkaProducer(**login) as producer:
            for value in values():
                try:
                    await producer.send_and_wait(NAME, value.encode(), value.encode())
                    show("sent", value)
                except KafkaError as error:
                    print(repr(error), file=sys.stderr)

    async def receive() -> None:
        group = {"group_id": NAME, "auto_offset_reset": "earliest"}
        async with AIOKafkaConsumer(NAME, **login, **group) as consumer:
            async for message in consumer:
                show("got", message.value.decode())

    run(lambda: asyncio.run(send()), lambda: asyncio.run(receive()))


def pika():
    import pika

    parameters = pika.URLParameters(AMQP_URL)
    parameters.ssl_options = pika.SSLOptions(ssl.create_default_context(cafile=CA))
    unsent = values()

    def reconnecting(use):
        while True:
            try:
                channel = pika.BlockingConnection(parameters).channel()
                channel.queue_declare(NAME, durable=True)
                use(channel)
            except (pika.exceptions.AMQPError, OSError) as error:
                print(repr(error), file=sys.stderr)
                time.sleep(0.2)

    def send(channel):
        channel.confirm_delivery()
        for value in unsent:
            channel.basic_publish("", NAME, value, mandatory=True)
            show("sent", value)

    def receive(channel):
        for method, _, body in channel.consume(NAME):
            show("got", body.decode())
            channel.basic_ack(method.delivery_tag)

    run(lambda: reconnecting(send), lambda: reconnecting(receive))


def celery():
    from celery import Celery
    from celery.platforms import set_pdeathsig

    app = Celery("clients", broker=AMQP_URL.replace("amqps", "amqp"))
    app.conf.update(
        broker_use_ssl={"ca_certs": CA, "cert_reqs": ssl.CERT_REQUIRED},
        broker_transport_options={"confirm_publish": True},
        task_acks_late=True,
    )

    @app.task(name="note")
    def note(value):
        show("got", value)

    if sys.argv[-1] == "worker":
        set_pdeathsig("SIGKILL")
        app.worker_main(["--quiet", "worker", "--pool=solo"])
    worker = subprocess.Popen([sys.executable, __file__, "worker"])
    for value in values():
        assert worker.poll() is None, "the worker has exited"
        try:
            note.delay(value)
            show("sent", value)
        except note.OperationalError as error:
            print(repr(error), file=sys.stderr)


def boto3():
    import boto3
    from botocore.exceptions import BotoCoreError, ClientError

    sqs = boto3.client(
        "sqs",
        "eu-1",
        endpoint_url=f"https://{PROXY}",
        verify=CA,
        aws_access_key_id="shop",
        aws_secret_access_key="-",
        aws_session_token=TOKEN,
    )
    unsent = values()

    @functools.cache
    def url() -> str:
        return sqs.create_queue(QueueName=NAME, Attributes={"VisibilityTimeout": "5"})["QueueUrl"]

    def repeat(step):
        while True:
            try:
                step()
            except (BotoCoreError, ClientError) as error:
                print(repr(error), file=sys.stderr)

    def send():
        value = next(unsent)
        sqs.send_message(QueueUrl=url(), MessageBody=value)
        show("sent", value)

    def receive():
        received = sqs.receive_message(QueueUrl=url(), MaxNumberOfMessages=10, WaitTimeSeconds=20)
        for message in received.get("Messages", []):
            show("got", message["Body"])
            sqs.delete_message(QueueUrl=url(), ReceiptHandle=message["ReceiptHandle"])

    run(lambda: repeat(send), lambda: repeat(receive))


PROGRAMS = (confluent, confluent_once, kafka_python, aiokafka, pika, celery, boto3)
{program.__name__: program for program in PROGRAMS}[NAME]()
