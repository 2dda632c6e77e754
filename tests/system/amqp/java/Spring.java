import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.amqp.AmqpRejectAndDontRequeueException;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.Message;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.core.TopicExchange;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.connection.CorrelationData;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;

/** Services with Spring AMQP: `Spring URL... [CA_FILE]`. Listeners use other nodes than senders. */
public class Spring {
    static final String EXCHANGE = "shop-" + Servers.RUN;
    static final String ORDERS = "orders-" + Servers.RUN;
    static final String INVOICES = "invoices-" + Servers.RUN;
    static final String REJECTED = "rejected-" + Servers.RUN;

    static Servers servers;
    static final List<CachingConnectionFactory> factories = new ArrayList<>();
    static RabbitAdmin admin;
    static RabbitTemplate template;

    public static void main(String[] arguments) throws Exception {
        servers = new Servers(arguments);
        admin = new RabbitAdmin(connect(2));
        template = new RabbitTemplate(connect(0));
        template.setReplyTimeout(Servers.WAIT_MS);
        Servers.check("declarations", Spring::declarations);
        Servers.check("confirms and returns", Spring::confirmsAndReturns);
        Servers.check("a listener container", Spring::listenerContainer);
        Servers.check("direct reply-to", Spring::directReplyTo);
        Servers.check("transactions", Spring::transactions);
        Servers.check("deletions", Spring::deletions);
        factories.forEach(CachingConnectionFactory::destroy);
        // Idle threads of the client would keep the program alive for a minute.
        System.exit(0);
    }

    static void declarations() {
        TopicExchange exchange = new TopicExchange(EXCHANGE);
        Queue orders = QueueBuilder.durable(ORDERS)
                .deadLetterExchange("").deadLetterRoutingKey(REJECTED).build();
        Queue invoices = QueueBuilder.durable(INVOICES).quorum().build();
        // Spring declares everything again for each new connection.
        for (int round = 0; round < 2; round++) {
            admin.declareExchange(exchange);
            admin.declareQueue(orders);
            admin.declareQueue(invoices);
            admin.declareQueue(new Queue(REJECTED));
            admin.declareBinding(BindingBuilder.bind(orders).to(exchange).with("order.*"));
            admin.declareBinding(BindingBuilder.bind(invoices).to(exchange).with("invoice.#"));
        }
        Servers.expect("the name of the queue", admin.getQueueInfo(ORDERS).getName(), ORDERS);
        Servers.expect("a missing queue", admin.getQueueInfo("missing-" + Servers.RUN), null);
    }

    static void confirmsAndReturns() throws Exception {
        CachingConnectionFactory factory = connect(0);
        factory.setPublisherConfirmType(CachingConnectionFactory.ConfirmType.CORRELATED);
        factory.setPublisherReturns(true);
        RabbitTemplate confirmed = new RabbitTemplate(factory);
        confirmed.setMandatory(true);
        for (String key : List.of("order.new", "unknown", "order.paid")) {
            CorrelationData sent = new CorrelationData();
            confirmed.convertAndSend(EXCHANGE, key, "text", sent);
            boolean isConfirmed = sent.getFuture().get(Servers.WAIT_MS, MILLISECONDS).ack();
            Servers.expect("the confirm of " + key, isConfirmed, true);
            Integer code = sent.getReturned() == null ? null : sent.getReturned().getReplyCode();
            Servers.expect("the return of " + key, code, key.equals("unknown") ? 312 : null);
        }
        Servers.expect("the purged messages", admin.purgeQueue(ORDERS), 2);
    }

    static void listenerContainer() throws Exception {
        BlockingQueue<String> processed = new LinkedBlockingQueue<>();
        AtomicBoolean hasFailed = new AtomicBoolean();
        SimpleMessageListenerContainer container = container(ORDERS);
        container.setConcurrentConsumers(3);
        container.setPrefetchCount(5);
        container.setMessageListener(message -> {
            String order = text(message);
            if (order.equals("invalid")) {
                throw new AmqpRejectAndDontRequeueException("as planned");
            }
            if (order.equals("7") && !hasFailed.getAndSet(true)) {
                throw new IllegalStateException("as planned");
            }
            processed.add(order);
        });
        container.start();
        Set<String> missing = new TreeSet<>();
        template.convertAndSend(EXCHANGE, "order.new", "invalid");
        for (int number = 0; number < 100; number++) {
            missing.add("" + number);
            template.convertAndSend(EXCHANGE, "order.new", "" + number);
        }
        while (!missing.isEmpty()) {
            String order = processed.poll(Servers.WAIT_MS, MILLISECONDS);
            if (order == null || !missing.remove(order)) {
                throw new AssertionError("got the order " + order + " instead of " + missing);
            }
        }
        Message rejected = template.receive(REJECTED, Servers.WAIT_MS);
        Servers.expect("the dead letter", text(rejected), "invalid");
        Object reason = rejected.getMessageProperties().getXDeathHeader().get(0).get("reason");
        Servers.expect("the reason of the dead letter", reason, "rejected");
        container.stop();
        Servers.expect("the remaining orders", template.receive(ORDERS), null);
    }

    static void directReplyTo() throws Exception {
        SimpleMessageListenerContainer container = container(ORDERS);
        RabbitTemplate responder = new RabbitTemplate(container.getConnectionFactory());
        container.setMessageListener(request -> {
            String replyTo = request.getMessageProperties().getReplyTo();
            String id = request.getMessageProperties().getCorrelationId();
            // If the server has no direct reply-to, Spring silently uses a temporary queue.
            boolean isDirect = replyTo.startsWith("amq.rabbitmq.reply-to");
            String body = isDirect ? "price of " + text(request) : "a reply to " + replyTo;
            responder.convertAndSend("", replyTo, body, response -> {
                response.getMessageProperties().setCorrelationId(id);
                return response;
            });
        });
        container.start();
        for (int number = 0; number < 10; number++) {
            Object response = template.convertSendAndReceive(EXCHANGE, "order.price", "" + number);
            Servers.expect("the response", response, "price of " + number);
        }
        container.stop();
        template.stop();
    }

    /** A listener takes an order and sends an invoice in one transaction, which fails once. */
    static void transactions() throws Exception {
        SimpleMessageListenerContainer container = container(ORDERS);
        container.setChannelTransacted(true);
        RabbitTemplate transacted = new RabbitTemplate(container.getConnectionFactory());
        transacted.setChannelTransacted(true);
        AtomicBoolean hasFailed = new AtomicBoolean();
        container.setMessageListener(order -> {
            boolean isAgain = order.getMessageProperties().isRedelivered();
            String invoice = text(order) + (isAgain ? " again" : "");
            transacted.convertAndSend(EXCHANGE, "invoice.new", invoice);
            if (!hasFailed.getAndSet(true)) {
                throw new IllegalStateException("as planned");
            }
        });
        container.start();
        template.convertAndSend(EXCHANGE, "order.new", "tea");
        Object invoice = template.receiveAndConvert(INVOICES, Servers.WAIT_MS);
        Servers.expect("the first invoice", invoice, "tea again");
        container.stop();
        Servers.expect("a further invoice", template.receive(INVOICES), null);
        Servers.expect("the remaining orders", template.receive(ORDERS), null);
    }

    static void deletions() {
        for (String queue : List.of(ORDERS, INVOICES, REJECTED)) {
            Servers.expect("the deletion of " + queue, admin.deleteQueue(queue), true);
            Servers.expect("the deleted queue " + queue, admin.getQueueInfo(queue), null);
        }
        Servers.expect("the deletion of the exchange", admin.deleteExchange(EXCHANGE), true);
    }

    static CachingConnectionFactory connect(int node) throws Exception {
        CachingConnectionFactory factory = new CachingConnectionFactory(servers.factory(node));
        factories.add(factory);
        return factory;
    }

    static SimpleMessageListenerContainer container(String queue) throws Exception {
        SimpleMessageListenerContainer container = new SimpleMessageListenerContainer(connect(1));
        container.setQueueNames(queue);
        return container;
    }

    static String text(Message message) {
        return message == null ? null : new String(message.getBody());
    }
}
