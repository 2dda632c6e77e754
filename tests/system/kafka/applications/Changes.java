import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.sql.DriverManager;
import java.sql.Statement;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;

/**
 * Changes a table of PostgreSQL, and compares it with Debezium's topic:
 * `Changes SERVERS DATABASE_PORT CONNECT_PORT`.
 */
public class Changes {
    static final String TOPIC = "shop.public.prices";
    static final int KEYS = 100;
    static final int CHANGES = 10_000;
    static final ObjectMapper JSON = new ObjectMapper();

    /** Sends the configuration of the connector until the worker accepts it. */
    static void configure(String databasePort, String connectPort) throws Exception {
        String config = JSON.writeValueAsString(Map.of(
                "connector.class", "io.debezium.connector.postgresql.PostgresConnector",
                "plugin.name", "pgoutput",
                "database.hostname", "127.0.0.1",
                "database.port", databasePort,
                "database.user", "postgres",
                "database.dbname", "postgres",
                "topic.prefix", "shop"));
        var request = HttpRequest.newBuilder(
                URI.create("http://127.0.0.1:" + connectPort + "/connectors/shop/config"))
                .header("Content-Type", "application/json")
                .PUT(HttpRequest.BodyPublishers.ofString(config)).build();
        var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        while (true) {
            try {
                var response = client.send(request, HttpResponse.BodyHandlers.ofString());
                if (response.statusCode() < 300) {
                    return;
                }
                System.err.println(response.body());
            } catch (IOException error) {
                // The worker does not listen yet.
            }
            Thread.sleep(1000);
        }
    }

    /** Sets and deletes random rows. Some rows keep the value of Debezium's snapshot. */
    static void change(Statement database) throws Exception {
        Random random = new Random(1);
        for (int change = 1; change <= CHANGES; change++) {
            int id = 11 + random.nextInt(KEYS - 10);
            database.execute(change % 5 == 1
                    ? "DELETE FROM prices WHERE id = " + id
                    : ("INSERT INTO prices VALUES (%d, %d) "
                            + "ON CONFLICT (id) DO UPDATE SET price = excluded.price")
                            .formatted(id, change));
            Thread.sleep(2);
        }
    }

    public static void main(String[] arguments) throws Exception {
        String servers = arguments[0];
        Topics.create(servers, TOPIC, 3, Topics.COMPACTED);
        String url = "jdbc:postgresql://127.0.0.1:" + arguments[1] + "/postgres?user=postgres";
        Statement database = DriverManager.getConnection(url).createStatement();
        database.execute("CREATE TABLE prices (id int PRIMARY KEY, price int)");
        database.execute("INSERT INTO prices SELECT generate_series(1, " + KEYS + "), 0");
        configure(arguments[1], arguments[2]);
        while (Topics.read(servers, TOPIC).size() < KEYS) {
            Thread.sleep(1000);
        }
        change(database);
        Map<Integer, Integer> expected = new TreeMap<>();
        for (var rows = database.executeQuery("SELECT id, price FROM prices"); rows.next(); ) {
            expected.put(rows.getInt(1), rows.getInt(2));
        }
        String state = "";
        for (int attempt = 1; attempt <= 60; attempt++) {
            var records = Topics.read(servers, TOPIC);
            Map<Integer, Integer> table = new TreeMap<>();
            for (var record : records) {
                int id = JSON.readTree(record.key()).get("id").asInt();
                // A tombstone follows the event of each deletion. Only the tombstone removes the
                // row here.
                if (record.value() == null) {
                    table.remove(id);
                } else {
                    table.put(id, JSON.readTree(record.value()).at("/after/price").asInt(-1));
                }
            }
            state = "%d records after %d changes, with the rows %s"
                    .formatted(records.size(), CHANGES, table);
            if (table.equals(expected) && records.size() <= 2 * KEYS) {
                System.out.println(state);
                return;
            }
            Thread.sleep(1000);
        }
        throw new AssertionError("the topic has " + state + ", and the table has " + expected);
    }
}
