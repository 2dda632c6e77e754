// Publishes with the SDK for JavaScript.
import { SNS } from "@aws-sdk/client-sns";
import { SQS } from "@aws-sdk/client-sqs";

const sns = new SNS(), sqs = new SQS();
const { TopicArn } = await sns.createTopic({ Name: "orders" });
const policies = {
  eu: { FilterPolicy: '{"region": ["eu"]}' },
  large: { FilterPolicy: '{"total": [{"numeric": [">", 100]}]}', FilterPolicyScope: "MessageBody" },
};
for (const [QueueName, Attributes] of Object.entries(policies)) {
  await sqs.createQueue({ QueueName });
  await sns.subscribe({
    TopicArn,
    Protocol: "sqs",
    Endpoint: `arn:aws:sqs:eu-1:000000000000:${QueueName}`,
    Attributes,
  });
}
for (const [StringValue, total] of [["eu", 5], ["us", 200], ["eu", 300]]) {
  const MessageAttributes = { region: { DataType: "String", StringValue } };
  await sns.publish({ TopicArn, Message: JSON.stringify({ total }), MessageAttributes });
}
for (const QueueName of ["eu", "eu", "large", "large"]) {
  const { QueueUrl } = await sqs.getQueueUrl({ QueueName });
  const { Messages } = await sqs.receiveMessage({ QueueUrl, WaitTimeSeconds: 20 });
  console.log(QueueName, JSON.parse(Messages[0].Body).Message);
}
