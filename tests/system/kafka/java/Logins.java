import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.quota.ClientQuotaFilter;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Logs in with each mechanism, and then asks what current tools ask. `logins.rs` provides the
 * environment variables.
 */
public class Logins {
    private static final Map<String, String> ENV = System.getenv();
    private static final String SECURITY = "org.apache.kafka.common.security.";
    private static final TopicPartition ORDERS = new TopicPartition("orders", 0);

    private static String read(String name) throws Exception {
        return Files.readString(Path.of(ENV.get("FILES"), name));
    }

    private static Map<String, Object> config(String... pairs) throws Exception {
        Map<String, Object> config = new HashMap<>(Map.of(
                "bootstrap.servers", ENV.get("NODE"), "security.protocol", "SASL_SSL",
                "ssl.truststore.type", "PEM", "ssl.truststore.certificates", read("tls/ca.crt")));
        for (int n = 0; n < pairs.length; n += 2) config.put(pairs[n], pairs[n + 1]);
        return config;
    }

    private static Map<String, Object> password(String mechanism, String module) throws Exception {
        return config("sasl.mechanism", mechanism, "sasl.jaas.config",
                SECURITY + module + " required username=\"shop\" password=\""
                        + ENV.get("TOKEN") + "\";");
    }

    private static Map<String, Object> bearer(String path) throws Exception {
        System.setProperty(
                "org.apache.kafka.sasl.oauthbearer.allowed.urls", ENV.get("ISSUER") + path);
        return config(
                "sasl.mechanism", "OAUTHBEARER",
                "sasl.jaas.config", SECURITY + "oauthbearer.OAuthBearerLoginModule required;",
                "sasl.login.callback.handler.class",
                SECURITY + "oauthbearer.OAuthBearerLoginCallbackHandler",
                "sasl.oauthbearer.token.endpoint.url", ENV.get("ISSUER") + path,
                "sasl.login.refresh.window.factor", "0.5",
                "sasl.oauthbearer.client.credentials.client.id", "shop",
                "sasl.oauthbearer.client.credentials.client.secret", "any");
    }

    private static KafkaProducer<String, String> producer(Map<String, Object> config) {
        return new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
    }

    private static KafkaConsumer<String, String> consumer(Map<String, Object> config) {
        return new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
    }

    /** Writes a record, and prints it after reading it back. */
    private static void exchange(String value, Map<String, Object> config) throws Exception {
        try (var producer = producer(config); var consumer = consumer(config)) {
            consumer.assign(List.of(ORDERS));
            consumer.seek(ORDERS,
                    producer.send(new ProducerRecord<>("orders", value)).get().offset());
            consumer.poll(Duration.ofMinutes(1))
                    .forEach(record -> System.out.println(record.value()));
        }
    }

    /** Writes for three times as long as a token lasts. */
    private static void outliveTokens() throws Exception {
        try (var producer = producer(bearer("/short-token"))) {
            for (int n = 0; n < 30; n++) {
                producer.send(new ProducerRecord<>("orders", "cup")).get();
                Thread.sleep(1_000);
            }
            var again = producer.metrics().values().stream()
                    .filter(metric -> metric.metricName().name()
                            .equals("successful-reauthentication-total"))
                    .findAny();
            System.out.println("logged in again on the same connection: "
                    + ((double) again.get().metricValue() > 1));
        }
    }

    public static void main(String[] arguments) throws Exception {
        var plain = password("PLAIN", "plain.PlainLoginModule");
        exchange("PLAIN", plain);
        exchange("SCRAM-SHA-256", password("SCRAM-SHA-256", "scram.ScramLoginModule"));
        exchange("SCRAM-SHA-512", password("SCRAM-SHA-512", "scram.ScramLoginModule"));
        exchange("OAUTHBEARER", bearer("/token"));
        exchange("certificate with TLS 1.2", config(
                "security.protocol", "SSL", "ssl.protocol", "TLSv1.2",
                "ssl.enabled.protocols", "TLSv1.2", "ssl.keystore.type", "PEM",
                "ssl.keystore.certificate.chain", read("shop.crt"),
                "ssl.keystore.key", read("shop.key")));
        outliveTokens();

        var ofMember = new HashMap<>(plain);
        ofMember.putAll(Map.of(
                "group.id", "orders", "group.protocol", "consumer",
                "auto.offset.reset", "earliest"));
        try (Admin admin = Admin.create(plain); var member = consumer(ofMember)) {
            System.out.println("quotas: " + admin
                    .describeClientQuotas(ClientQuotaFilter.all()).entities().get().values());
            System.out.println("SCRAM: " + admin.describeUserScramCredentials()
                    .description("shop").get().credentialInfos().size());
            System.out.println("producers: " + admin.describeProducers(List.of(ORDERS))
                    .partitionResult(ORDERS).get().activeProducers().size());
            member.subscribe(List.of("orders"));
            member.poll(Duration.ofMinutes(1));
            var group = admin.describeConsumerGroups(List.of("orders")).all().get().get("orders");
            System.out.println("group: " + group.type() + ", with "
                    + group.members().iterator().next().assignment().topicPartitions());
            System.out.println("voters: "
                    + admin.describeMetadataQuorum().quorumInfo().get().voters().size());
            System.out.println("reassignments: "
                    + admin.listPartitionReassignments().reassignments().get());
        }
    }
}
