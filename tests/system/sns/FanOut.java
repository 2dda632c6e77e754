import io.awspring.cloud.sns.core.SnsTemplate;
import java.util.List;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import software.amazon.awssdk.services.sns.SnsClient;
import software.amazon.awssdk.services.sns.model.MessageAttributeValue;
import software.amazon.awssdk.services.sqs.SqsClient;
import tools.jackson.databind.ObjectMapper;

/** Publishes with the SDK for Java, or with Spring Cloud AWS if the argument is `spring`. */
@EnableAutoConfiguration
public class FanOut {
    public static void main(String[] arguments) throws Exception {
        var spring = SpringApplication.run(
                FanOut.class, "--spring.main.banner-mode=off", "--logging.level.root=error");
        var sns = SnsClient.create();
        var sqs = SqsClient.create();
        String topic = sns.createTopic(r -> r.name("orders")).topicArn();
        Map.of(
            "eu", Map.of("FilterPolicy", "{\"region\": [\"eu\"]}"),
            "large", Map.of(
                "FilterPolicy", "{\"total\": [{\"numeric\": [\">\", 100]}]}",
                "FilterPolicyScope", "MessageBody")
        ).forEach((name, policy) -> {
            sqs.createQueue(r -> r.queueName(name));
            sns.subscribe(r -> r.topicArn(topic).protocol("sqs")
                    .endpoint("arn:aws:sqs:eu-1:000000000000:" + name).attributes(policy));
        });
        for (var order : List.of(Map.entry("eu", 5), Map.entry("us", 200), Map.entry("eu", 300))) {
            String body = "{\"total\":" + order.getValue() + "}";
            if (arguments[0].equals("spring")) {
                spring.getBean(SnsTemplate.class).convertAndSend(
                        "orders", body, Map.<String, Object>of("region", order.getKey()));
            } else {
                var region = MessageAttributeValue.builder()
                        .dataType("String").stringValue(order.getKey()).build();
                sns.publish(r -> r.topicArn(topic).message(body)
                        .messageAttributes(Map.of("region", region)));
            }
        }
        for (String name : List.of("eu", "eu", "large", "large")) {
            String url = sqs.getQueueUrl(r -> r.queueName(name)).queueUrl();
            String envelope = sqs.receiveMessage(r -> r.queueUrl(url).waitTimeSeconds(20))
                    .messages().get(0).body();
            System.out.println(
                    name + " " + new ObjectMapper().readTree(envelope).get("Message").asString());
        }
        System.exit(0);
    }
}
