import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.Random;
import java.util.Set;
import java.util.TreeMap;
import java.util.stream.Stream;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.message.ApiMessageType;
import org.apache.kafka.common.protocol.ApiMessage;
import org.apache.kafka.common.protocol.ByteBufferAccessor;
import org.apache.kafka.common.protocol.MessageUtil;
import org.apache.kafka.common.protocol.types.BoundField;
import org.apache.kafka.common.protocol.types.Schema;
import org.apache.kafka.common.protocol.types.Struct;
import org.apache.kafka.common.protocol.types.TaggedFields;
import org.apache.kafka.common.protocol.types.Type;

/**
 * Prints random requests and responses, as Kafka's own classes encode them: `Messages KEY…`. A line
 * has the key, the version, `request` or `response`, the bytes, and each number and text with the
 * name of its field.
 */
public class Messages {
    static final int SAMPLES = 30;
    /**
     * The tagged fields that Quipu writes. Each number in them is the length of its name, and each
     * text is its name.
     */
    static final Set<String> TAGGED = Set.of("current_leader", "node_endpoints");
    static final Random RANDOM = new Random();

    final boolean isRequest;
    final List<String> values = new ArrayList<>();
    boolean isTagged;

    Messages(boolean isRequest) {
        this.isRequest = isRequest;
    }

    public static void main(String[] keys) {
        for (String key : keys) {
            ApiMessageType api = ApiMessageType.fromApiKey(Short.parseShort(key));
            for (short version = api.lowestSupportedVersion();
                    version <= api.highestSupportedVersion(false);
                    version++) {
                for (int sample = 0; sample < SAMPLES; sample++) {
                    new Messages(true)
                            .print(api.requestSchemas()[version], api.newRequest(), version);
                    new Messages(false)
                            .print(api.responseSchemas()[version], api.newResponse(), version);
                }
            }
        }
    }

    void print(Schema schema, ApiMessage message, short version) {
        Struct struct = struct(schema);
        ByteBuffer buffer = ByteBuffer.allocate(struct.sizeOf());
        struct.writeTo(buffer);
        message.read(new ByteBufferAccessor(buffer.flip()), version);
        byte[] bytes = MessageUtil.byteBufferToArray(
                MessageUtil.toByteBufferAccessor(message, version).buffer());
        System.out.println(String.join("\t", "" + message.apiKey(), "" + version,
                isRequest ? "request" : "response",
                HexFormat.of().formatHex(bytes), String.join("\t", values)));
    }

    Struct struct(Schema schema) {
        Struct struct = new Struct(schema);
        for (BoundField field : schema.fields()) {
            struct.set(field, value(field.def.name, field.def.type));
        }
        return struct;
    }

    Object value(String name, Type type) {
        // Quipu must accept each null, but need not be able to send each.
        if (isRequest && type.isNullable() && RANDOM.nextInt(4) == 0) {
            return null;
        }
        if (type instanceof Schema schema) {
            return struct(schema);
        }
        if (type instanceof TaggedFields tagged) {
            return tags(tagged);
        }
        if (type.isArray()) {
            Type element = type.arrayElementType().orElseThrow();
            return Stream.generate(() -> value("", element))
                    .limit(isTagged ? 1 : RANDOM.nextInt(3)).toArray();
        }
        Object value =
                isTagged ? (type == Type.INT32 ? (Object) name.length() : name) : random(type);
        if (!name.isEmpty()
                && (value instanceof Number || value instanceof Boolean
                        || value instanceof String)) {
            values.add(nameInQuipu(name) + ": "
                    + (value instanceof String ? "\"" + value + "\"" : value));
        }
        return value;
    }

    static String nameInQuipu(String name) {
        return name.replaceAll("^v3_and_below_|(?<!duration)_filter$", "")
                .replace("resource_pattern", "pattern")
                .replace("broker_id", "node_id");
    }

    Object tags(TaggedFields tagged) {
        TreeMap<Integer, Object> tags = new TreeMap<>();
        tagged.fields().forEach((tag, field) -> {
            if (!isRequest && TAGGED.contains(field.name)) {
                isTagged = true;
                tags.put(tag, value(field.name, field.type));
                isTagged = false;
            }
        });
        return tags;
    }

    static Object random(Type type) {
        // Lengths above 126 need a second byte in flexible versions.
        byte[] bytes = new byte[RANDOM.nextInt(8) == 0 ? 130 : RANDOM.nextInt(6)];
        RANDOM.nextBytes(bytes);
        return switch (type.toString().replace("COMPACT_", "").replace("NULLABLE_", "")) {
            case "BOOLEAN" -> RANDOM.nextBoolean();
            case "INT8" -> (byte) RANDOM.nextInt();
            case "INT16" -> (short) RANDOM.nextInt();
            case "UINT16" -> RANDOM.nextInt(1 << 16);
            case "INT32" -> RANDOM.nextInt();
            case "INT64" -> RANDOM.nextLong();
            // Java and Rust print smaller numbers differently.
            case "FLOAT64" -> 1 + RANDOM.nextDouble();
            case "UUID" -> Uuid.randomUuid();
            case "STRING" -> HexFormat.of().formatHex(bytes);
            case "BYTES" -> ByteBuffer.wrap(bytes);
            case "RECORDS" -> org.apache.kafka.common.record.internal.MemoryRecords
                    .readableRecords(ByteBuffer.wrap(bytes));
            default -> throw new IllegalArgumentException("unknown type " + type);
        };
    }
}
