# Uses Kafka's command line as an operator does: `tools.sh SERVERS`. Prints what the tools print.
SERVERS=$1
run() {
    local tool=$1
    shift
    java -Xmx128m -XX:TieredStopAtLevel=1 -cp 'libs/*' "org.apache.kafka.tools.$tool" \
        --bootstrap-server "$SERVERS" "$@"
}
run TopicCommand --create --topic orders --partitions 2 --replication-factor 3 \
    --config retention.ms=3600000
run TopicCommand --alter --topic orders --partitions 3
run TopicCommand --describe --topic orders |
    grep -oE '(PartitionCount|ReplicationFactor|Configs): \S+'
printf 'a:1\nb:2\nc:3\n' |
    run ConsoleProducer --topic orders --reader-property parse.key=true \
        --reader-property key.separator=:
run consumer.ConsoleConsumer --topic orders --group billing --from-beginning --max-messages 3 | sort
run consumer.group.ConsumerGroupCommand --describe --group billing |
    awk '/orders/ { print "lag", $6 }'
run GroupsCommand --list | awk '/billing/ { print $1, $2 }'
run ConfigCommand --alter --entity-type topics --entity-name orders \
    --add-config retention.ms=7200000
# The line has the setting once more among its synonyms.
run ConfigCommand --describe --entity-type topics --entity-name orders |
    awk '/synonyms=.*retention.ms=/ { print $1 }'
run LogDirsCommand --describe --topic-list orders | grep -oE 'from brokers .*'
run VerifiableProducer --topic orders --max-messages 1000 --throughput -1 |
    awk -F '[:,]' '/tool_data/ { print "stored", $8 }'
run GetOffsetShell --topic orders | awk -F : '{ end += $3 } END { print "records:", end }'
run VerifiableConsumer --topic orders --group-id billing --max-messages 1000 |
    grep -c shutdown_complete
printf '{"version": 1, "partitions": [{"topic": "orders", "partition": 0, "offset": 0}]}' \
    > records.json
run DeleteRecordsCommand --offset-json-file records.json | grep -o 'orders-0'
run consumer.group.ConsumerGroupCommand --reset-offsets --group billing --topic orders \
    --to-earliest --execute |
    awk '/orders/ { print "reset to", $4 }'
run consumer.group.ConsumerGroupCommand --delete --group billing
run TopicCommand --delete --topic orders
run TopicCommand --list
