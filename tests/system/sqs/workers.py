"""Workers of a queue with boto3, while a node is killed. The argument is the number of messages.

Each message is processed by one worker at a time. Some fail at first, and one always fails.
Prints the number of processed messages, and the body of the dead letter.
"""

import collections
import json
import random
import sys
import threading
import time

import boto3
from botocore.config import Config

COUNT = int(sys.argv[1])
WORKERS = 4
BAD = "bad"


def connect():
    config = Config(
        retries={"max_attempts": 10, "mode": "standard"}, connect_timeout=3, read_timeout=40
    )
    return boto3.client("sqs", config=config)


sqs = connect()
dead = sqs.create_queue(QueueName="jobs-dead")["QueueUrl"]
arn = sqs.get_queue_attributes(QueueUrl=dead, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 3})
jobs = sqs.create_queue(
    QueueName="jobs", Attributes={"VisibilityTimeout": "20", "RedrivePolicy": policy}
)["QueueUrl"]

lock = threading.Lock()
attempts, done, current = collections.Counter(), collections.Counter(), set()


def send():
    for first in range(0, COUNT, 10):
        entries = [
            {"Id": str(n), "MessageBody": f"job {n}"} for n in range(first, min(first + 10, COUNT))
        ]
        while entries:
            response = sqs.send_message_batch(QueueUrl=jobs, Entries=entries)
            failed = {entry["Id"] for entry in response.get("Failed", [])}
            entries = [entry for entry in entries if entry["Id"] in failed]
    sqs.send_message(
        QueueUrl=jobs,
        MessageBody=BAD,
        MessageAttributes={"n": {"DataType": "Number", "StringValue": "7"}},
    )


def work():
    client = connect()
    while not is_over():
        response = client.receive_message(QueueUrl=jobs, MaxNumberOfMessages=3, WaitTimeSeconds=1)
        for message in response.get("Messages", []):
            body, receipt = message["Body"], message["ReceiptHandle"]
            with lock:
                assert message["MessageId"] not in current, f"two workers have {body}"
                current.add(message["MessageId"])
                attempts[body] += 1
            time.sleep(random.random() / 50)
            is_failure = body == BAD or attempts[body] == 1 and int(body.split()[1]) % 20 == 0
            with lock:
                current.discard(message["MessageId"])
            if is_failure:
                client.change_message_visibility(
                    QueueUrl=jobs, ReceiptHandle=receipt, VisibilityTimeout=0
                )
            else:
                client.delete_message(QueueUrl=jobs, ReceiptHandle=receipt)
                with lock:
                    done[body] += 1


def is_over():
    return len(done) == COUNT and attempts[BAD] >= 3


failures = []
threading.excepthook = lambda failure: failures.append(failure) or threading.__excepthook__(failure)
threads = [threading.Thread(target=work, daemon=True) for _ in range(WORKERS)]
for thread in threads:
    thread.start()
send()
while not is_over() and not failures:
    time.sleep(0.05)
for thread in threads:
    thread.join(30)
if failures:
    sys.exit(1)
print(f"processed {len(done)} messages")
letters = sqs.receive_message(QueueUrl=dead, MessageAttributeNames=["All"], WaitTimeSeconds=5)
letter = letters["Messages"][0]
print("dead letter:", letter["Body"], letter["MessageAttributes"]["n"]["StringValue"])
sqs.delete_message(QueueUrl=dead, ReceiptHandle=letter["ReceiptHandle"])
counts = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
for queue in (jobs, dead):
    attributes = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=counts)["Attributes"]
    assert set(attributes.values()) == {"0"}, attributes
