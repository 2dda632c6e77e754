import io.awspring.cloud.sqs.annotation.SqsListener;
import io.awspring.cloud.sqs.listener.SqsHeaders;
import io.awspring.cloud.sqs.operations.SqsTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.messaging.handler.annotation.Header;

/**
 * A worker with Spring Cloud AWS. The argument is the number of messages, which the program sends
 * first.
 */
@EnableAutoConfiguration
public class SpringWorker {
    public static void main(String[] arguments) {
        var spring = SpringApplication.run(
                SpringWorker.class, "--spring.main.banner-mode=off", "--logging.level.root=error");
        SqsTemplate sqs = spring.getBean(SqsTemplate.class);
        for (int n = 0; n < Integer.parseInt(arguments[0]); n++) {
            sqs.send("jobs", "" + n);
        }
        sqs.send("jobs", "bad");
    }

    @SqsListener("jobs")
    void work(
            String body,
            @Header(SqsHeaders.MessageSystemAttributes.SQS_APPROXIMATE_RECEIVE_COUNT)
            String count) {
        System.out.println("begin " + body);
        if (body.equals("bad") || Integer.parseInt(body) % 20 == 0 && count.equals("1")) {
            System.out.println("fail " + body);
            throw new IllegalStateException("as planned");
        }
        System.out.println("end " + body);
    }
}
