"""A plugin of pytest for moto's tests: deletes all queues and topics between them, instead of
calling moto's own API."""

import os

import botocore.session
from moto.core.models import ServerModeMockAWS

sqs, sns = (
    botocore.session.get_session().create_client(
        service, region_name="us-east-1", endpoint_url=os.environ["TEST_SERVER_MODE_ENDPOINT"]
    )
    for service in ("sqs", "sns")
)


def reset(_):
    for page in sqs.get_paginator("list_queues").paginate():
        for url in page.get("QueueUrls", []):
            sqs.delete_queue(QueueUrl=url)
    for page in sns.get_paginator("list_topics").paginate():
        for topic in page["Topics"]:
            sns.delete_topic(**topic)


ServerModeMockAWS.reset = reset
