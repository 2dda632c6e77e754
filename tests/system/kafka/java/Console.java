import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.concurrent.ExecutionException;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.KafkaFuture;
import org.apache.kafka.common.Node;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.acl.AclBindingFilter;
import org.apache.kafka.common.config.ConfigResource;

/**
 * Makes the calls of a web console such as Kafka UI, and prints what it would show:
 * `Console SERVERS`.
 */
public class Console {
    private static final String TOPIC = "orders";
    private static final String GROUP = "billing";
    private static final TopicPartition FIRST = new TopicPartition(TOPIC, 0);

    /** Prints the result of a call, or the name of its error. */
    private static void show(String name, KafkaFuture<?> call) throws InterruptedException {
        try {
            Object result = call.get();
            System.out.println(name + ": " + (result == null ? "done" : result));
        } catch (ExecutionException error) {
            System.out.println(name + ": " + error.getCause().getClass().getSimpleName());
        }
    }

    private static Map<TopicPartition, Long> ends(Admin admin, OffsetSpec spec) throws Exception {
        Map<TopicPartition, Long> ends = new TreeMap<>((a, b) -> a.partition() - b.partition());
        admin.listOffsets(Map.of(FIRST, spec, new TopicPartition(TOPIC, 1), spec)).all().get()
                .forEach((partition, end) -> ends.put(partition, end.offset()));
        return ends;
    }

    public static void main(String[] arguments) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", arguments[0]))) {
            // What a console asks for when it connects. Features that the server lacks are switched
            // off.
            DescribeClusterResult cluster = admin.describeCluster();
            Collection<Node> nodes = cluster.nodes().get();
            Set<Integer> ids =
                    nodes.stream().map(Node::id).collect(Collectors.toCollection(TreeSet::new));
            System.out.println("nodes: " + ids + ", with the controller: "
                    + ids.contains(cluster.controller().get().id()));
            show("access control lists", admin.describeAcls(AclBindingFilter.ANY).values());
            show("features",
                    admin.describeFeatures().featureMetadata().thenApply(found -> "known"));
            ConfigResource node = new ConfigResource(
                    ConfigResource.Type.BROKER, ids.iterator().next().toString());
            show("configuration of a node",
                    admin.describeConfigs(List.of(node)).all().thenApply(Map::size));

            // Topics.
            ConfigResource topic = new ConfigResource(ConfigResource.Type.TOPIC, TOPIC);
            show("create", admin.createTopics(List.of(new NewTopic(TOPIC, 1, (short) 3))).all());
            show("create again",
                    admin.createTopics(List.of(new NewTopic(TOPIC, 1, (short) 3))).all());
            show("add a partition",
                    admin.createPartitions(Map.of(TOPIC, NewPartitions.increaseTo(2))).all());
            AlterConfigOp retention = new AlterConfigOp(
                    new ConfigEntry("retention.ms", "60000"), AlterConfigOp.OpType.SET);
            show("configure",
                    admin.incrementalAlterConfigs(Map.of(topic, List.of(retention))).all());
            show("retention", admin.describeConfigs(List.of(topic),
                    new DescribeConfigsOptions().includeSynonyms(true).includeDocumentation(true))
                    .all().thenApply(found -> found.get(topic).get("retention.ms").value()));
            show("topics", admin.listTopics(new ListTopicsOptions().listInternal(true)).names());
            show("replicas", admin.describeTopics(List.of(TOPIC)).allTopicNames().thenApply(found ->
                    found.get(TOPIC).partitions().stream()
                            .map(partition -> partition.replicas().size()).toList()));
            show("nodes with files", admin.describeLogDirs(ids).allDescriptions().thenApply(found ->
                    found.values().stream().filter(directories -> directories.values().stream()
                            .anyMatch(directory -> !directory.replicaInfos().isEmpty())).count()));
            System.out.println("ends: " + ends(admin, OffsetSpec.latest()));

            // Groups.
            show("commit", admin.alterConsumerGroupOffsets(
                    GROUP, Map.of(FIRST, new OffsetAndMetadata(0))).all());
            show("groups", admin.listGroups().all().thenApply(found ->
                    found.stream().map(GroupListing::groupId).toList()));
            show("state", admin.describeConsumerGroups(List.of(GROUP)).all().thenApply(found ->
                    found.get(GROUP).groupState()));
            show("offsets", admin.listConsumerGroupOffsets(GROUP).partitionsToOffsetAndMetadata()
                    .thenApply(found -> found.get(FIRST).offset()));
            show("delete offsets", admin.deleteConsumerGroupOffsets(GROUP, Set.of(FIRST)).all());
            show("delete the group", admin.deleteConsumerGroups(List.of(GROUP)).all());

            show("delete records", admin.deleteRecords(
                    Map.of(FIRST, RecordsToDelete.beforeOffset(-1))).all());
            show("delete the topic", admin.deleteTopics(List.of(TOPIC)).all());
            show("topics", admin.listTopics().names());
        }
    }
}
