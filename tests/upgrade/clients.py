"""The clients of SQS, SNS and HTTP: `clients.py`, with its name in `NAME`.

They have the variables and the output of the programs in `tests/system/standby`, which cover Kafka
and AMQP. Workers also print `finished VALUE` once the node has confirmed the deletion.
"""

import http.client
import itertools
import json
import os
import ssl
import sys
import threading
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

import boto3  # type: ignore[import-untyped]
from botocore.config import Config  # type: ignore[import-untyped]
from botocore.exceptions import BotoCoreError, ClientError  # type: ignore[import-untyped]
from checks import PADDING

NAME, PROXY, TOKEN, CA = (os.environ[name] for name in ("NAME", "PROXY", "TOKEN", "QUIPU_CA"))
PAUSE_SECONDS = float(os.environ["PAUSE_SECONDS"])
# An idempotent sender repeats values that are 20 seconds old, so that another version sees them.
REPEAT_DISTANCE = round(20 / PAUSE_SECONDS)
TLS = ssl.create_default_context(cafile=CA)


class UnavailableError(Exception):
    """The node has answered that the client should try again."""


def show(verb: str, value: str) -> None:
    os.write(1, f"{verb} {value.removesuffix(PADDING)}\n".encode())


def attempt[**P](call: Callable[P, object], *arguments: P.args, **options: P.kwargs) -> bool:
    """Returns false after a temporary failure. Any other failure ends the program."""
    try:
        call(*arguments, **options)
        return True
    except (BotoCoreError, ClientError, OSError, http.client.HTTPException, UnavailableError) as e:
        if isinstance(e, ClientError) and e.response["ResponseMetadata"]["HTTPStatusCode"] < 500:
            raise
        print(time.strftime("%T"), repr(e), file=sys.stderr)
        time.sleep(0.2)
        return False


def send_all(send: Callable[[str], object], is_idempotent: bool) -> None:
    """Sends numbered values. Without idempotence, it sends none twice, even after a failure."""
    for number in itertools.count():
        value = f"{NAME}-{number}"
        if is_idempotent:
            while not attempt(send, value):
                pass
            show("sent", value)
            if number >= REPEAT_DISTANCE and number % 5 == 0:
                attempt(send, f"{NAME}-{number - REPEAT_DISTANCE}")
        elif attempt(send, value):
            show("sent", value)
        time.sleep(PAUSE_SECONDS)


def run(send: Callable[[str], object], receive: Callable[[], None], is_idempotent: bool) -> None:
    def receive_all() -> None:
        while True:
            attempt(receive)

    threading.Thread(target=receive_all, daemon=True).start()
    send_all(send, is_idempotent)


def exit_after_failure(failure: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(failure)
    os._exit(1)


def connect_aws(service: str, attempts: int) -> Any:
    return boto3.client(
        service,
        "eu-1",
        endpoint_url=f"https://{PROXY}",
        verify=CA,
        aws_access_key_id="shop",
        aws_secret_access_key="-",
        aws_session_token=TOKEN,
        config=Config(retries={"total_max_attempts": attempts}),
    )


class Queue:
    def __init__(self, is_fifo: bool) -> None:
        self.sqs = connect_aws("sqs", attempts=5)
        # The SDK's own retries could store a message of a standard queue twice.
        self.sender = connect_aws("sqs", attempts=1)
        attributes = {"VisibilityTimeout": "10"} | ({"FifoQueue": "true"} if is_fifo else {})
        name = f"{NAME}.fifo" if is_fifo else NAME
        self.url = self.sqs.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]

    def send(self, value: str, **options: str) -> None:
        self.sender.send_message(QueueUrl=self.url, MessageBody=value, **options)

    def receive(self) -> None:
        response = self.sqs.receive_message(
            QueueUrl=self.url, MaxNumberOfMessages=10, WaitTimeSeconds=20
        )
        messages = response.get("Messages", [])
        if not messages:
            return
        entries = []
        for index, message in enumerate(messages):
            show("got", message["Body"])
            entries.append({"Id": str(index), "ReceiptHandle": message["ReceiptHandle"]})
        deleted = self.sqs.delete_message_batch(QueueUrl=self.url, Entries=entries)
        for entry in deleted.get("Successful", []):
            show("finished", messages[int(entry["Id"])]["Body"])


def fifo_options(value: str) -> dict[str, str]:
    return {"MessageDeduplicationId": value, "MessageGroupId": value[-2:]}


def use_sqs() -> None:
    queue = Queue(is_fifo=False)
    run(queue.send, queue.receive, is_idempotent=False)


def use_sqs_fifo() -> None:
    queue = Queue(is_fifo=True)
    run(lambda value: queue.send(value, **fifo_options(value)), queue.receive, is_idempotent=True)


def use_sns() -> None:
    queue = Queue(is_fifo=True)
    sns = connect_aws("sns", attempts=5)
    topic = sns.create_topic(Name="events.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
    described = queue.sqs.get_queue_attributes(QueueUrl=queue.url, AttributeNames=["QueueArn"])
    sns.subscribe(
        TopicArn=topic,
        Protocol="sqs",
        Endpoint=described["Attributes"]["QueueArn"],
        Attributes={"RawMessageDelivery": "true"},
    )

    def send(value: str) -> None:
        sns.publish(TopicArn=topic, Message=value, **fifo_options(value))

    run(send, queue.receive, is_idempotent=True)


class Topic:
    def __init__(self) -> None:
        self.connection = http.client.HTTPSConnection(PROXY, timeout=30, context=TLS)

    def request(
        self, method: str, query: dict[str, str], body: str | None = None, **headers: str
    ) -> bytes:
        headers["Authorization"] = f"Bearer {TOKEN}"
        try:
            self.connection.request(method, f"/topics/{NAME}?{urlencode(query)}", body, headers)
            response = self.connection.getresponse()
            content = response.read()
        except OSError, http.client.HTTPException:
            # The next request connects again.
            self.connection.close()
            raise
        if response.status >= 500:
            raise UnavailableError(response.status, content)
        assert response.status == 200, (response.status, content)
        return content


def use_http() -> None:
    writer, reader = Topic(), Topic()
    position = "earliest"

    def send(value: str) -> None:
        writer.request("POST", {"key": value}, value + PADDING, **{"Idempotency-Key": value})

    def receive() -> None:
        nonlocal position
        for line in map(json.loads, reader.request("GET", {"from": position}).splitlines()):
            assert "gap" not in line, line
            if "value" in line:
                show("got", line["value"])
            position = line.get("next", position)
        time.sleep(1)

    run(send, receive, is_idempotent=True)


threading.excepthook = exit_after_failure
{"sqs": use_sqs, "sqs_fifo": use_sqs_fifo, "sns": use_sns, "http": use_http}[NAME]()
