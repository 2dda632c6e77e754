// Two workers with the SDK for JavaScript. The argument is the number of messages, which the
// program sends first.
import { SQS } from "@aws-sdk/client-sqs";

const sqs = new SQS({ maxAttempts: 10 });
const { QueueUrl } = await sqs.getQueueUrl({ QueueName: "jobs" });
const count = Number(process.argv[2]);
for (const body of [...Array(count).keys(), "bad"]) {
  await sqs.sendMessage({ QueueUrl, MessageBody: `${body}` });
}

async function work() {
  for (;;) {
    const { Messages = [] } = await sqs.receiveMessage({
      QueueUrl,
      MaxNumberOfMessages: 3,
      WaitTimeSeconds: 2,
      MessageSystemAttributeNames: ["ApproximateReceiveCount"],
    });
    for (const { Body, ReceiptHandle, Attributes } of Messages) {
      console.log("begin", Body);
      if (Body === "bad" || (Body % 20 === 0 && Attributes.ApproximateReceiveCount === "1")) {
        console.log("fail", Body);
        await sqs.changeMessageVisibility({ QueueUrl, ReceiptHandle, VisibilityTimeout: 0 });
      } else {
        await sqs.deleteMessage({ QueueUrl, ReceiptHandle });
        console.log("end", Body);
      }
    }
  }
}
await Promise.all([work(), work()]);
