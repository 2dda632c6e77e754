import java.util.stream.IntStream;
import software.amazon.awssdk.core.retry.RetryMode;
import software.amazon.awssdk.services.sqs.SqsClient;
import software.amazon.awssdk.services.sqs.model.Message;
import software.amazon.awssdk.services.sqs.model.MessageSystemAttributeName;

/**
 * Two workers with the SDK for Java. The argument is the number of messages, which the program
 * sends first.
 */
class Worker {
    public static void main(String[] arguments) throws Exception {
        SqsClient sqs = SqsClient.builder()
                .overrideConfiguration(c -> c.retryStrategy(RetryMode.STANDARD)).build();
        String queue = sqs.getQueueUrl(r -> r.queueName("jobs")).queueUrl();
        IntStream.range(0, Integer.parseInt(arguments[0]))
                .forEach(n -> sqs.sendMessage(r -> r.queueUrl(queue).messageBody("" + n)));
        sqs.sendMessage(r -> r.queueUrl(queue).messageBody("bad"));
        Thread other = new Thread(() -> work(sqs, queue));
        other.start();
        work(sqs, queue);
    }

    static void work(SqsClient sqs, String queue) {
        while (true) {
            var received = sqs.receiveMessage(r -> r.queueUrl(queue)
                    .maxNumberOfMessages(3).waitTimeSeconds(2)
                    .messageSystemAttributeNames(
                            MessageSystemAttributeName.APPROXIMATE_RECEIVE_COUNT));
            for (Message message : received.messages()) {
                String body = message.body();
                System.out.println("begin " + body);
                var count = message.attributes()
                        .get(MessageSystemAttributeName.APPROXIMATE_RECEIVE_COUNT);
                if (body.equals("bad") || Integer.parseInt(body) % 20 == 0 && count.equals("1")) {
                    System.out.println("fail " + body);
                    sqs.changeMessageVisibility(
                            r -> r.queueUrl(queue).receiptHandle(message.receiptHandle())
                                    .visibilityTimeout(0));
                } else {
                    sqs.deleteMessage(
                            r -> r.queueUrl(queue).receiptHandle(message.receiptHandle()));
                    System.out.println("end " + body);
                }
            }
        }
    }
}
