"""Fails if botocore's models of SQS and SNS contain something that Quipu has not classified.

Sends each operation, field and attribute on its own. The server may refuse the request for any
reason, except that it does not know a name. To classify a name, add it to `model.rs` in
src/web/aws/sqs or src/web/aws/sns.
"""

import re
import sys

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

CONFIG = Config(parameter_validation=False, retries={"total_max_attempts": 1})
SAMPLES = {"string": "x", "integer": 1, "long": 1, "boolean": True, "blob": b"x"}

sqs, sns = boto3.client("sqs", config=CONFIG), boto3.client("sns", config=CONFIG)
unknown = []


def error_of(client, operation, request):
    """Makes a request, and returns the message of its error."""
    methods = {name: method for method, name in client.meta.method_to_api_mapping.items()}
    try:
        getattr(client, methods[operation])(**request)
    except ClientError as error:
        return error.response["Error"]["Message"]
    return ""


def probe(client, operation, request):
    if "does not know" in (message := error_of(client, operation, request)):
        unknown.append(f"{operation} {request}: {message}")


def samples(shape):
    """Returns one value for each field of a shape, at any depth."""
    match shape.type_name:
        case "structure":
            members = shape.members.items()
            return [{name: value} for name, member in members for value in samples(member)]
        case "list":
            return [[value] for value in samples(shape.member)]
        case "map":
            # Most maps have attributes, whose names are probed separately.
            return [{"Policy": value} for value in samples(shape.value)]
        case other:
            return [SAMPLES[other]]


def documented(*members):
    """Returns the attributes of SNS that the documentation of some fields lists."""
    names = set()
    for member in members:
        shape, field = member.split(".")
        text = sns.meta.service_model.shape_for(shape).members[field].documentation
        # The name of each enclosing list item. The items within an attribute are its values.
        enclosing = []
        for end, name in re.findall(r"<(/?)li>(?:\s*<p>\s*<code>(\w+)</code>)?", text):
            if end:
                enclosing.pop()
                continue
            if name and not any(enclosing):
                names.add(name)
            enclosing.append(name)
    return sorted(names)


# The probes rely on the wording of these errors.
assert "does not know" in error_of(
    sqs, "GetQueueAttributes", {"QueueUrl": "x", "AttributeNames": ["Color"]}
)
for client in sqs, sns:
    model = client.meta.service_model
    for operation in model.operation_names:
        for request in [{}, *samples(model.operation_model(operation).input_shape)]:
            probe(client, operation, request)

fifo = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
dead = sqs.create_queue(QueueName="dead.fifo", Attributes=fifo)["QueueUrl"]
policy = '{"deadLetterTargetArn": "arn:aws:sqs:::dead.fifo", "maxReceiveCount": 1}'
url = sqs.create_queue(QueueName="jobs.fifo", Attributes={**fifo, "RedrivePolicy": policy})[
    "QueueUrl"
]
shape_for = sqs.meta.service_model.shape_for
for name in shape_for("QueueAttributeName").enum:
    probe(sqs, "SetQueueAttributes", {"QueueUrl": url, "Attributes": {name: "x"}})

# A dead letter of a FIFO queue has every system attribute.
value = {"DataType": "String", "StringValue": "x"}
sqs.send_message(
    QueueUrl=url,
    MessageBody="x",
    MessageGroupId="x",
    MessageDeduplicationId="x",
    MessageSystemAttributes=dict.fromkeys(
        shape_for("MessageSystemAttributeNameForSends").enum, value
    ),
)
sqs.receive_message(QueueUrl=url, VisibilityTimeout=0, WaitTimeSeconds=20)
[letter] = sqs.receive_message(
    QueueUrl=dead, MessageSystemAttributeNames=["All"], WaitTimeSeconds=20
)["Messages"]
for name in set(shape_for("MessageSystemAttributeName").enum) - {"All", *letter["Attributes"]}:
    unknown.append(f"messages lack the system attribute {name}")

topic = sns.create_topic(Name="news.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
subscription = sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint="arn:aws:sqs:::jobs.fifo")
of_topics = documented(
    "CreateTopicInput.Attributes",
    "SetTopicAttributesInput.AttributeName",
    "GetTopicAttributesResponse.Attributes",
)
of_subscriptions = documented(
    "SubscribeInput.Attributes",
    "SetSubscriptionAttributesInput.AttributeName",
    "GetSubscriptionAttributesResponse.Attributes",
)
# Another layout of the documentation must not go unnoticed.
assert {"DisplayName", "SQSFailureFeedbackRoleArn"} <= set(of_topics), of_topics
assert {"FilterPolicy", "ReplayPolicy"} <= set(of_subscriptions), of_subscriptions
for operation, target, names in [
    ("SetTopicAttributes", {"TopicArn": topic}, of_topics),
    (
        "SetSubscriptionAttributes",
        {"SubscriptionArn": subscription["SubscriptionArn"]},
        of_subscriptions,
    ),
]:
    for name in names:
        probe(sns, operation, {**target, "AttributeName": name, "AttributeValue": "x"})

if unknown:
    sys.exit("\n".join(unknown))
