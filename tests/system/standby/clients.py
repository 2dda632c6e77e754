"""The Python programs of the test in `mod.rs`: `clients.py NAME`.

They have the settings and the error handling of an ordinary application. A program that cannot
continue exits, which fails the test.
"""

import itertools
import os
import ssl
import subprocess
import sys
import threading
import time

NAME, PROXY, TOKEN, CA = (os.environ[name] for name in ("NAME", "PROXY", "TOKEN", "QUIPU_CA"))
AMQP_URL = f"amqps://shop:{TOKEN}@{PROXY}/"


def show(verb, value):
    os.write(1, f"{verb} {value}\n".encode())


def values():
    for number in itertools.count():
        yield f"{NAME}-{number}"
        time.sleep(0.05)


def run(*loops):
    def exit_after(loop):
        try:
            loop()
        except BaseException:
            sys.excepthook(*sys.exc_info())
        os._exit(1)

    for loop in loops:
        threading.Thread(target=exit_after, args=(loop,)).start()


def confluent():
    from confluent_kafka import Consumer, Producer

    login = {
        "bootstrap.servers": PROXY,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": CA,
        "sasl.mechanism": "PLAIN",
        "sasl.username": "shop",
        "sasl.password": TOKEN,
    }

    def on_delivery(error, message):
        assert error is None, error
        show("sent", message.value().decode())

    def send():
        producer = Producer({**login, "enable.idempotence": True})
        for value in values():
            producer.produce(NAME, value, key=value, on_delivery=on_delivery)
            producer.poll(0)

    def receive():
        consumer = Consumer({**login, "group.id": NAME, "auto.offset.reset": "earliest"})
        consumer.subscribe([NAME])
        while True:
            message = consumer.poll()
            assert not message.error(), message.error()
            show("got", message.value().decode())

    run(send, receive)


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
    url = sqs.create_queue(QueueName=NAME, Attributes={"VisibilityTimeout": "5"})["QueueUrl"]
    unsent = values()

    def repeat(step):
        while True:
            try:
                step()
            except (BotoCoreError, ClientError) as error:
                print(repr(error), file=sys.stderr)

    def send():
        value = next(unsent)
        sqs.send_message(QueueUrl=url, MessageBody=value)
        show("sent", value)

    def receive():
        received = sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=20)
        for message in received.get("Messages", []):
            show("got", message["Body"])
            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])

    run(lambda: repeat(send), lambda: repeat(receive))


{"confluent": confluent, "pika": pika, "celery": celery, "boto3": boto3}[NAME]()
