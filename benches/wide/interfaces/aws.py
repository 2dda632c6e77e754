"""SQS and SNS, through boto3."""

from itertools import count
from typing import Any

import boto3  # type: ignore[import-untyped]
from trial import Trial

LOGIN = {"region_name": "local", "aws_access_key_id": "wide", "aws_secret_access_key": "-"}


def connect(service: str, address: str) -> Any:
    return boto3.client(service, endpoint_url=f"http://{address}", **LOGIN)


def open_queue(trial: Trial) -> tuple[Any, str]:
    sqs = connect("sqs", trial.address)
    return sqs, sqs.get_queue_url(QueueName=trial.name)["QueueUrl"]


def create_queue(trial: Trial, is_fifo: bool) -> None:
    trial.name += ".fifo" if is_fifo else ""
    sqs = connect("sqs", trial.cluster.addresses[1])
    sqs.create_queue(QueueName=trial.name, Attributes={"FifoQueue": "true"} if is_fifo else {})
    trial.topics.append(trial.name)


def create_subscription(trial: Trial) -> None:
    sns = connect("sns", trial.cluster.addresses[1])
    topic = sns.create_topic(Name=trial.name)["TopicArn"]
    trial.topics.append(f"sns.{trial.name}")
    create_queue(trial, is_fifo=False)
    sqs, url = open_queue(trial)
    attributes = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=attributes["QueueArn"])


def send(trial: Trial, is_fifo: bool = False) -> None:
    sqs, url = open_queue(trial)
    ids = map(str, count())
    with trial.timed():
        for records in trial.batches():
            entries = []
            for key, value in records:
                entry = {"Id": next(ids), "MessageBody": value.decode()}
                if is_fifo:
                    entry |= {"MessageGroupId": key.decode(), "MessageDeduplicationId": entry["Id"]}
                entries.append(entry)
            sqs.send_message_batch(QueueUrl=url, Entries=entries)


def send_fifo(trial: Trial) -> None:
    send(trial, is_fifo=True)


def receive(trial: Trial) -> int:
    sqs, url = open_queue(trial)
    received = 0
    request = {"QueueUrl": url, "MaxNumberOfMessages": trial.batch, "WaitTimeSeconds": 5}
    with trial.timed():
        while received < trial.expected:
            if not (jobs := sqs.receive_message(**request).get("Messages")):
                break
            entries = [
                {"Id": str(n), "ReceiptHandle": job["ReceiptHandle"]} for n, job in enumerate(jobs)
            ]
            sqs.delete_message_batch(QueueUrl=url, Entries=entries)
            received += len(jobs)
    return received


def notify(trial: Trial) -> None:
    sns = connect("sns", trial.address)
    topic = sns.create_topic(Name=trial.name)["TopicArn"]
    with trial.timed():
        for records in trial.batches():
            entries = [{"Id": str(n), "Message": r.value.decode()} for n, r in enumerate(records)]
            sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)
