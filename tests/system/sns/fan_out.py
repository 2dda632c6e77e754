"""Publishes with boto3, and deletes the topic before the queues have read anything."""

import json

import boto3
from botocore.exceptions import ClientError

sns, sqs = boto3.client("sns"), boto3.client("sqs")


def error_of(call, **request):
    try:
        call(**request)
    except ClientError as error:
        return error.response["Error"]["Code"]


def order(region, total):
    attributes = {"region": {"DataType": "String", "StringValue": region}}
    return {"Message": f'{{"total":{total}}}', "Subject": "order", "MessageAttributes": attributes}


topic = sns.create_topic(Name="orders", Tags=[{"Key": "team", "Value": "a&b"}])["TopicArn"]
assert sns.list_tags_for_resource(ResourceArn=topic)["Tags"] == [{"Key": "team", "Value": "a&b"}]
sns.publish(TopicArn=topic, **order("eu", 1000))  # No queue has subscribed yet.
urls = {}
for name, attributes in {
    "eu": {"FilterPolicy": '{"region": ["eu"]}'},
    "large": {
        "FilterPolicy": '{"total": [{"numeric": [">", 100]}]}',
        "FilterPolicyScope": "MessageBody",
        "RawMessageDelivery": "true",
    },
}.items():
    urls[name] = sqs.create_queue(
        QueueName=name, Attributes={"Policy": '{"Statement": [{"Effect": "Allow"}]}'}
    )["QueueUrl"]
    request = {
        "TopicArn": topic,
        "Protocol": "sqs",
        "Endpoint": f"arn:aws:sqs:eu-1:000000000000:{name}",
    }
    assert (
        error_of(sns.subscribe, **request, Attributes={"FilterPolicy": '{"a": [null]}'})
        == "InvalidParameter"
    )
    assert (
        len({sns.subscribe(**request, Attributes=attributes)["SubscriptionArn"] for _ in range(2)})
        == 1
    )
assert len(sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]) == 2
entries = [
    {"Id": str(total), **order(region, total)}
    for region, total in [("eu", 5), ("us", 200), ("eu", 300)]
]
ids = [
    sent["MessageId"]
    for sent in sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)["Successful"]
]

sns.delete_topic(TopicArn=topic)
assert error_of(sns.publish, TopicArn=topic, Message="late") == "NotFound"
assert sns.list_topics()["Topics"] == []
# The topic returns without its tags and subscriptions.
sns.create_topic(Name="orders")
assert (
    sns.list_tags_for_resource(ResourceArn=topic)["Tags"]
    == sns.list_subscriptions()["Subscriptions"]
    == []
)
sns.publish(TopicArn=topic, **order("eu", 2000))
sns.delete_topic(TopicArn=topic)

# A message is no duplicate of a message from before its topic was deleted.
fifo_ids = set()
for _ in range(2):
    fifo = sns.create_topic(Name="prices.fifo", Attributes={"FifoTopic": "True"})["TopicArn"]
    sent = sns.publish(TopicArn=fifo, Message="1", MessageGroupId="a", MessageDeduplicationId="b")
    fifo_ids.add(sent["MessageId"])
    sns.delete_topic(TopicArn=fifo)
assert len(fifo_ids) == 2

for name, url in urls.items():
    for _ in range(2):
        [message] = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
        body = message["Body"]
        if name == "eu":
            envelope = json.loads(body)
            assert envelope["MessageId"] in ids
            assert (envelope["TopicArn"], envelope["Subject"]) == (topic, "order")
            assert envelope["MessageAttributes"] == {"region": {"Type": "String", "Value": "eu"}}
            body = envelope["Message"]
        print(name, body)
        sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
