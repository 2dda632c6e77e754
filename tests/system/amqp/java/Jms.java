import com.rabbitmq.jms.admin.RMQConnectionFactory;
import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TemporaryQueue;
import jakarta.jms.TextMessage;
import jakarta.jms.Topic;
import java.util.List;

/** RabbitMQ's JMS client: `Jms URL... [CA_FILE]`. Consumers use other nodes than producers. */
public class Jms {
    static Servers servers;

    public static void main(String[] arguments) throws Exception {
        servers = new Servers(arguments);
        Servers.check("a queue", Jms::queue);
        Servers.check("a topic with a durable subscriber", Jms::durableSubscriber);
        Servers.check("a transacted session", Jms::transactedSession);
        Servers.check("a temporary queue", Jms::temporaryQueue);
    }

    static void queue() throws Exception {
        try (Connection sender = connect(0); Connection receiver = connect(1)) {
            Session sending = sender.createSession(false, Session.AUTO_ACKNOWLEDGE);
            Queue queue = sending.createQueue("letters-" + Servers.RUN);
            MessageProducer producer = sending.createProducer(queue);
            for (int number = 0; number < 10; number++) {
                TextMessage message = sending.createTextMessage("letter " + number);
                message.setIntProperty("number", number);
                producer.send(message);
            }

            Session receiving = receiver.createSession(false, Session.CLIENT_ACKNOWLEDGE);
            MessageConsumer consumer = receiving.createConsumer(queue);
            expectText(consumer, "letter 0");
            receiving.recover();
            for (int number = 0; number < 10; number++) {
                Message message = expectText(consumer, "letter " + number);
                Servers.expect("the property", message.getIntProperty("number"), number);
                Servers.expect("JMSRedelivered", message.getJMSRedelivered(), number == 0);
                message.acknowledge();
            }
            Servers.expect("a further letter", consumer.receiveNoWait(), null);
        }
    }

    static void durableSubscriber() throws Exception {
        String subscription = "archive-" + Servers.RUN;
        try (Connection publisher = connect(0)) {
            Session publishing = publisher.createSession(false, Session.AUTO_ACKNOWLEDGE);
            Topic topic = publishing.createTopic("news." + Servers.RUN);
            MessageProducer producer = publishing.createProducer(topic);
            try (Connection subscriber = connect(1)) {
                Session session = subscriber.createSession(false, Session.AUTO_ACKNOWLEDGE);
                MessageConsumer durable = session.createDurableSubscriber(topic, subscription);
                MessageConsumer temporary = session.createConsumer(topic);
                producer.send(publishing.createTextMessage("for both"));
                expectText(durable, "for both");
                expectText(temporary, "for both");
            }
            producer.send(publishing.createTextMessage("without a subscriber"));
            try (Connection subscriber = connect(2)) {
                Session session = subscriber.createSession(false, Session.AUTO_ACKNOWLEDGE);
                MessageConsumer durable = session.createDurableSubscriber(topic, subscription);
                expectText(durable, "without a subscriber");
                durable.close();
                session.unsubscribe(subscription);
            }
        }
    }

    static void transactedSession() throws Exception {
        try (Connection client = connect(0); Connection worker = connect(1)) {
            Session plain = client.createSession(false, Session.AUTO_ACKNOWLEDGE);
            Queue orders = plain.createQueue("orders-" + Servers.RUN);
            Queue invoices = plain.createQueue("invoices-" + Servers.RUN);
            MessageConsumer results = plain.createConsumer(invoices);
            plain.createProducer(orders).send(plain.createTextMessage("tea"));

            Session transacted = worker.createSession(true, Session.SESSION_TRANSACTED);
            MessageConsumer consumer = transacted.createConsumer(orders);
            MessageProducer producer = transacted.createProducer(invoices);
            expectText(consumer, "tea");
            producer.send(transacted.createTextMessage("rolled back"));
            transacted.rollback();

            Message order = expectText(consumer, "tea");
            Servers.expect("JMSRedelivered after a rollback", order.getJMSRedelivered(), true);
            producer.send(transacted.createTextMessage("committed"));
            Servers.expect("an invoice before the commit", results.receive(300), null);
            transacted.commit();
            transacted.close();

            expectText(results, "committed");
            Servers.expect("a further invoice", results.receiveNoWait(), null);
            Servers.expect("a further order", plain.createConsumer(orders).receiveNoWait(), null);
        }
    }

    static void temporaryQueue() throws Exception {
        try (Connection client = connect(0); Connection server = connect(1)) {
            Session calling = client.createSession(false, Session.AUTO_ACKNOWLEDGE);
            Queue requests = calling.createQueue("requests-" + Servers.RUN);
            TemporaryQueue responses = calling.createTemporaryQueue();
            MessageConsumer responseConsumer = calling.createConsumer(responses);

            Session serving = server.createSession(false, Session.AUTO_ACKNOWLEDGE);
            MessageProducer responder = serving.createProducer(null);
            serving.createConsumer(requests).setMessageListener(request -> {
                try {
                    String text = ((TextMessage) request).getText();
                    Message response = serving.createTextMessage(text.toUpperCase());
                    response.setJMSCorrelationID(request.getJMSMessageID());
                    responder.send(request.getJMSReplyTo(), response);
                } catch (JMSException error) {
                    // The caller fails, because it gets no response.
                    error.printStackTrace();
                }
            });

            MessageProducer caller = calling.createProducer(requests);
            for (String text : List.of("tea", "cup", "pot")) {
                Message request = calling.createTextMessage(text);
                request.setJMSReplyTo(responses);
                caller.send(request);
                String id = expectText(responseConsumer, text.toUpperCase()).getJMSCorrelationID();
                Servers.expect("the correlation id", id, request.getJMSMessageID());
            }
            responseConsumer.close();
            responses.delete();
        }
    }

    static Connection connect(int node) throws Exception {
        RMQConnectionFactory factory = new RMQConnectionFactory();
        factory.setUri(servers.url(node).toString());
        // A responder cannot declare the exclusive queue of another connection.
        factory.setDeclareReplyToDestination(false);
        if (servers.tls != null) {
            factory.useSslProtocol(servers.tls);
            factory.setHostnameVerification(true);
        }
        Connection connection = factory.createConnection();
        connection.start();
        return connection;
    }

    static Message expectText(MessageConsumer consumer, String expected) throws JMSException {
        TextMessage message = (TextMessage) consumer.receive(Servers.WAIT_MS);
        Servers.expect("the next message", message == null ? null : message.getText(), expected);
        return message;
    }
}
