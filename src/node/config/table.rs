//! The table of all configuration keys.

use std::time::Duration;

use quipu_engine::telemetry::tracing::LogFormat;
use quipu_protocol::tls::TlsMode;
use quipu_protocol::types::NodeId;

use super::key::DefaultValue::{Derived, Required, Text};
use super::key::{DefaultValue, Key, Kind, Set};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
/// 365.25 days.
const YEAR: u64 = 8766 * HOUR;

/// Every key, section by section.
pub static KEYS: &[Key] = &[
    // The node and its cluster.
    key(
        "node_id",
        Required("1"),
        count(1, NodeId::MAX, |c, v| c.node_id = NodeId(v)),
        "Id of this node, unique in the cluster. Never reuse it for another node",
    ),
    key(
        "data_dir",
        Required("/var/lib/quipu"),
        Kind::Directory(|c, v| c.data_dir = v),
        "Data directory",
    ),
    key(
        "encrypted_at_rest",
        Text("false"),
        Kind::Switch(|c, v| c.limits.is_encrypted_at_rest = v),
        "Declare that the disks of all nodes and the bucket are encrypted, so that SQS clients may \
         request `SqsManagedSseEnabled`. Quipu itself encrypts no stored data",
    ),
    key(
        "seeds",
        Required("1@127.0.0.1:7501"),
        Kind::Seeds(|c, v| c.seeds = v),
        "Nodes that bootstrap the cluster. Use the same list on each of them. A node that is not \
         listed joins their cluster",
    ),
    key(
        "join",
        Text("false"),
        Kind::Switch(|c, v| c.join = v),
        "Never create a cluster, even if this node is one of the seeds",
    ),
    key(
        "rejoin",
        Text("false"),
        Kind::Switch(|c, v| c.rejoin = v),
        "If this node starts after being removed, rejoin the cluster as a new node. Intended for \
         Kubernetes, where a pod reuses its old volume when the cluster is scaled up again",
    ),
    key(
        "rack",
        Text(""),
        Kind::Label(|c, v| c.rack = v),
        "Rack or availability zone of this node. The replicas of a partition are spread over racks",
    ),
    key(
        "cluster_name",
        Text(""),
        Kind::Label(|c, v| c.cluster_name = v),
        "Name by which messages tell a primary from its standby, such as the data center. By \
         default, the beginning of the cluster's id",
    ),
    // Addresses.
    key(
        "listen",
        Text("127.0.0.1:7401"),
        Kind::Address(|c, v| c.listen = v),
        "Address for clients: gRPC, Kafka and HTTP",
    ),
    key(
        "peer_listen",
        Text("127.0.0.1:7501"),
        Kind::Address(|c, v| c.peer_listen = v),
        "Address for other nodes (gRPC)",
    ),
    key(
        "http_listen",
        Text("127.0.0.1:7601"),
        Kind::Address(|c, v| c.http_listen = Some(v)),
        "Address of /metrics, /healthz and /readyz (HTTP)",
    ),
    key(
        "advertise",
        Derived("listen", "log-1.example.org:7401"),
        Kind::Endpoint(|c, v| c.advertise = v),
        "Address at which clients reach this node",
    ),
    key(
        "peer_advertise",
        Derived("peer_listen", "log-1.example.org:7501"),
        Kind::Endpoint(|c, v| c.peer_advertise = v),
        "Address at which other nodes reach this node",
    ),
    key(
        "listeners",
        Text(""),
        Kind::Listeners(|c, v| c.listeners = v),
        "Further ports for clients that reach this node at another address than `advertise`, such \
         as a published port of a container or a load balancer. Kafka clients of such a port see \
         a single broker, and the node forwards their requests",
    ),
    // Resources.
    key(
        "shards",
        Derived("one for each core", "4"),
        count(1, 256, |c, v| c.shards = v as usize),
        "Number of threads that run partition replicas",
    ),
    key(
        "append_buffer_size",
        Text("256MiB"),
        size(8 * MIB, 3 * GIB, |c, v| c.append_buffer_bytes = v as u32),
        "Memory for uncommitted appends, capped at an eighth of the machine's or container's \
         memory. Appends beyond this limit fail with OVERLOADED. Links use up to half as much in \
         addition",
    ),
    key(
        "client_memory_size",
        Text("1GiB"),
        size(32 * MIB, 6 * GIB, |c, v| c.limits.client_memory_bytes = v as usize),
        "Memory for other client data (incoming requests and unread responses), capped at an \
         eighth of the machine's or the container's memory. If clients need more, the node closes \
         the connections that have held the most for longest",
    ),
    key(
        "key_index_size",
        Text("256MiB"),
        size(0, 64 * GIB, |c, v| c.limits.key_index_bytes = v as usize),
        "Memory for the index that reads by key build, with 8 bytes for each record, capped at an \
         eighth of the machine's or the container's memory. Records that do not fit are scanned \
         by each read",
    ),
    key(
        "drain_timeout",
        Text("30s"),
        time(0, HOUR, |c, v| c.drain_timeout = v),
        "Maximum time that a stopping node spends waiting for replicas on other nodes, \
         transferring its leaderships and draining its clients. A second signal stops it \
         immediately",
    ),
    key(
        "log.level",
        Text("info"),
        Kind::Filter(|c, v| c.log.level = v),
        "Log level. The log goes to standard error",
    ),
    key(
        "log.format",
        Text("text"),
        Kind::Word { allowed: &["text", "json"], set: |c, v| c.log.format = log_format(&v) },
        "Log format",
    ),
    key(
        "tls.dir",
        Derived("no TLS", "/etc/quipu/tls"),
        Kind::Directory(|c, v| c.tls.dir = Some(v)),
        "Directory containing cluster.key, which `quipu keygen tls` creates and all nodes need. \
         The node then accepts only TLS on `listen`, and on `peer_listen` only nodes with the same \
         key",
    ),
    key(
        "tls.mode",
        Text("required"),
        Kind::Word {
            allowed: &["required", "optional", "off"],
            set: |c, v| c.tls.mode = tls_mode(&v),
        },
        "With required, a node without tls.dir accepts only local connections. With optional, it \
         also accepts and opens plaintext connections, for migrating a running cluster to TLS. \
         With off, every client that reaches a port has full access, so use it only on trusted \
         networks",
    ),
    key(
        "tls.min_version",
        Text("1.3"),
        Kind::Word { allowed: &["1.3", "1.2"], set: |c, v| c.tls.allows_tls12 = v == "1.2" },
        "Oldest version of TLS that clients may use. Nodes always use TLS 1.3 with each other",
    ),
    // The bucket.
    key(
        "bucket.tail_interval",
        Text("30s"),
        time(100, HOUR, |c, v| c.limits.bucket.tail_interval = v),
        "Interval between uploads of the newest records. Losing the cluster loses the records of \
         this interval plus 15 seconds. Use the same value on all nodes",
    ),
    key(
        "bucket.object_interval",
        Text("1h"),
        time(100, 24 * HOUR, |c, v| c.limits.bucket.object_interval = v),
        "Maximum time before a low-traffic partition uploads an object. Only records in objects \
         can be evicted from disk",
    ),
    key(
        "bucket.disk_used_max",
        Text("80"),
        count(1, 99, |c, v| c.limits.bucket.disk_used_max = v),
        "Disk usage, in percent, above which the oldest uploaded records are evicted from disk",
    ),
    // OpenID Connect.
    key(
        "oidc.issuer",
        Derived("no OpenID Connect", "https://login.example.org"),
        Kind::Text(|c, v| c.oidc.issuer = Some(v)),
        "Issuer whose JSON Web Tokens the node accepts, exactly as in their `iss` claim. Set all \
         oidc keys to the same values on all nodes",
    ),
    key(
        "oidc.audience",
        Text("quipu"),
        Kind::Text(|c, v| c.oidc.audience = v),
        "Value that a token's `aud` claim must contain",
    ),
    key(
        "oidc.claim",
        Text("sub"),
        Kind::Text(|c, v| c.oidc.claim = v),
        "Claim that identifies a client, for example email or groups. A token with the value X \
         logs in as the user with the identity oidc:X",
    ),
    key(
        "oidc.keys_url",
        Derived("from the issuer's discovery document", "https://login.example.org/keys"),
        Kind::Text(|c, v| c.oidc.keys_url = Some(v)),
        "URL of the issuer's public keys (JWKS)",
    ),
    key(
        "oidc.ca",
        Derived("only those of the operating system", "/etc/quipu/issuer.crt"),
        Kind::File(|c, v| c.oidc.ca = Some(v)),
        "Additional CA certificates for verifying the issuer, in PEM format",
    ),
    key(
        "oidc.token_file",
        Derived("none", "/var/run/secrets/kubernetes.io/serviceaccount/token"),
        Kind::File(|c, v| c.oidc.token_file = Some(v)),
        "File with a bearer token that the node sends when it fetches the keys. Kubernetes \
         requires one",
    ),
    key(
        "amqp.enabled",
        Text("true"),
        Kind::Switch(|c, v| c.is_amqp_enabled = v),
        "Also serve RabbitMQ clients (AMQP 0-9-1) on `listen`. With TLS, their password is a token",
    ),
    key(
        "kafka.enabled",
        Text("true"),
        Kind::Switch(|c, v| c.kafka.is_enabled = v),
        "Also serve Kafka clients on `listen`. With TLS, they log in with SASL or with a client \
         certificate",
    ),
    key(
        "kafka.auto_create_topics",
        Text("false"),
        Kind::Switch(|c, v| c.kafka.creates_topics = v),
        "Create topics with default settings when Kafka clients first use them",
    ),
    key(
        "kafka.share_lease",
        Text("30s"),
        time(1_000, 12 * 60 * 60 * 1_000, |c, v| c.kafka.share_lease = v),
        "Lease duration for records delivered to a share consumer, unless its group overrides it",
    ),
    key(
        "web.enabled",
        Text("true"),
        Kind::Switch(|c, v| c.is_web_enabled = v),
        "Also serve HTTP on `listen`: the console, the JSON API, and records",
    ),
    key(
        "standby.peer",
        Text(""),
        Kind::Endpoints(|c, v| c.standby_peer = v),
        "Client addresses of the nodes of the other cluster in a pair. A cluster that is created \
         with this setting is a standby. One that receives it later is the primary",
    ),
    key(
        "upgrade.finalize_after",
        Text("1day"),
        time(0, YEAR, |c, v| c.finalize_after = v),
        "Time for which all nodes must run a new version without a failure before the cluster \
         finalizes the upgrade, which rules out a rollback; 0 to wait for `quipu cluster \
         finalize`. The longest wait of all nodes applies, including those of a standby",
    ),
    key(
        "topics.partitions",
        Text("1"),
        count(1, 10_000, |c, v| c.limits.topic_partitions = v as u32),
        "Default number of partitions for new topics. Set it to the same value on all nodes",
    ),
    key(
        "topics.retention_time",
        Text("0"),
        time(0, 100 * YEAR, |c, v| {
            c.limits.topic_defaults.retention_ms = Some(v.as_millis() as u64).filter(|ms| *ms > 0);
        }),
        "Default retention time for new topics; 0 for no limit. Set it to the same value on all \
         nodes",
    ),
    key(
        "topics.retention_size",
        Text("0"),
        size(0, TIB, |c, v| {
            c.limits.topic_defaults.retention_bytes = Some(v).filter(|bytes| *bytes > 0);
        }),
        "Default maximum partition size for new topics; 0 for no limit. Set it to the same value \
         on all nodes",
    ),
    key(
        "storage.segment_size",
        Text("64MiB"),
        size(MIB, GIB, |c, v| c.storage.segment_bytes = v),
        "Size of a segment file. Retention deletes whole segments. Partitions of a topic with \
         retention.bytes use smaller segments: a quarter of that limit, but at least 1MiB",
    ),
    key(
        "storage.redo_log_size",
        Text("32MiB"),
        size(MIB / 16, GIB, |c, v| c.storage.redo_file_bytes = v / 2),
        "Maximum size of the redo log, through which the small appends of all partitions share one \
         sync. A larger one saves disk writes with thousands of busy partitions. Crash recovery \
         reads all of it into memory",
    ),
    key(
        "storage.open_segments_max",
        Text("4096"),
        count(16, 60_000, |c, v| c.storage.open_segments_max = v as usize),
        "Maximum number of open segment files. A low open-file limit reduces it",
    ),
    key(
        "storage.disk_free_limit",
        Text("256MiB"),
        size(0, TIB, |c, v| c.storage.disk_free_limit_bytes = v),
        "Minimum free disk space. Appends that would leave less fail with DISK_FULL",
    ),
    key(
        "storage.emergency_reserve",
        Text("64MiB"),
        size(0, 16 * GIB, |c, v| c.storage.emergency_reserve_bytes = v),
        "Disk space that is reserved for votes and other small writes on a full disk",
    ),
    key(
        "storage.scrub_interval",
        Text("14days"),
        time(SECOND, 365 * 24 * HOUR, |c, v| c.scrub_interval = v),
        "Period over which every segment is read once, to detect corruption while other replicas \
         can still repair it",
    ),
    key(
        "storage.erasure_deadline",
        Text("7days"),
        time(10 * SECOND, 365 * 24 * HOUR, |c, v| c.limits.erasure.0 = v),
        "Time within which deleted records leave all files. Compacted topics that change are \
         rewritten at least four times in this time. Set it to the same value on all nodes",
    ),
    key(
        "storage.compaction_delay",
        Text("5m"),
        time(100, 24 * HOUR, |c, v| c.compaction.delay = v),
        "How long topics with cleanup.policy=compact keep all records. Nodes that are offline for \
         longer must fetch the latest records of all keys again",
    ),
    key(
        "storage.compaction_memory",
        Text("64MiB"),
        size(4 * MIB, TIB, |c, v| c.compaction.memory_bytes = v as usize),
        "Memory for compaction: 20 bytes for each changed key in a partition. With more keys, \
         compaction takes longer",
    ),
    key(
        "storage.compaction_rate",
        Text("64MiB"),
        size(MIB, TIB, |c, v| c.compaction.bytes_per_second = v),
        "Maximum number of bytes that compaction reads per second",
    ),
    key(
        "raft.election_timeout",
        Text("1s"),
        time(100, 10 * MINUTE, |c, v| c.raft.election_timeout = v),
        "Minimum time without a heartbeat after which a follower starts an election; the maximum \
         is twice as long. Set it to the same value on all nodes",
    ),
    key(
        "raft.heartbeat_interval",
        Text("200ms"),
        time(20, MINUTE, |c, v| c.raft.heartbeat_interval = v),
        "Interval between a leader's heartbeats. Set it to the same value on all nodes",
    ),
    key(
        "raft.slow_disk_timeout",
        Text("2s"),
        time(100, 10 * MINUTE, |c, v| c.raft.slow_disk_timeout = v),
        "Time that a leader waits for its disk before it transfers its leadership",
    ),
    key(
        "limits.connections_max",
        Text("8192"),
        count(1, 1 << 20, |c, v| c.limits.connections_max = v as usize),
        "Maximum number of client connections; at most three eighths of the open-file limit. One \
         IP address may use at most half of the connections that others leave free",
    ),
    key(
        "limits.http_connections_max",
        Text("64"),
        count(1, 4096, |c, v| c.http_connections_max = v as usize),
        "Maximum number of connections to the HTTP port",
    ),
    key(
        "limits.streams_per_connection_max",
        Text("1000"),
        count(1, 10_000, |c, v| c.limits.streams_per_connection_max = v as u32),
        "Maximum number of concurrent requests and streams on one connection",
    ),
    key(
        "limits.requests_in_flight_max",
        Text("20000"),
        count(1, 1 << 20, |c, v| c.limits.requests_in_flight_max = v as usize),
        "Maximum number of concurrent requests and streams. Any more fail with OVERLOADED",
    ),
    key(
        "limits.handshake_timeout",
        Text("5s"),
        time(100, HOUR, |c, v| c.limits.handshake_timeout = v),
        "Maximum time for the HTTP/2 handshake of a new connection",
    ),
    key(
        "limits.processing_timeout",
        Text("5m"),
        time(SECOND, 24 * HOUR, |c, v| c.limits.processing_timeout = v),
        "Maximum time that a group member may process records without committing offsets or \
         reading more. After that it loses its partitions. Clients can override this value",
    ),
    key(
        "limits.connection_age_max",
        Text("0"),
        time(0, 24 * HOUR, |c, v| c.limits.connection_age_max = (!v.is_zero()).then_some(v)),
        "Maximum age of a connection, so that clients spread over the nodes again; 0 for no limit",
    ),
    // Webhooks.
    key(
        "webhook.allow",
        Derived("no webhooks", "public,10.1.0.0/16"),
        Kind::Networks(|c, v| c.limits.webhook_allow = v),
        "Addresses that webhooks may connect to. Use the same list on every node. Link-local \
         addresses, where cloud providers serve credentials, must be listed explicitly",
    ),
    key(
        "webhook.ca",
        Derived("only those of the operating system", "/etc/quipu/webhooks.crt"),
        Kind::File(|c, v| c.webhook_ca = Some(v)),
        "Additional CA certificates for verifying webhooks, in PEM format",
    ),
];

const fn key(name: &'static str, fallback: DefaultValue, kind: Kind, doc: &'static str) -> Key {
    Key { name, fallback, doc, kind }
}

const fn count(min: u64, max: u64, set: Set<u64>) -> Kind {
    Kind::Count { min, max, set }
}

const fn size(min: u64, max: u64, set: Set<u64>) -> Kind {
    Kind::Size { min, max, set }
}

const fn time(min_ms: u64, max_ms: u64, set: Set<Duration>) -> Kind {
    Kind::Time { min_ms, max_ms, set }
}

fn tls_mode(word: &str) -> TlsMode {
    match word {
        "optional" => TlsMode::Optional,
        "off" => TlsMode::Off,
        _ => TlsMode::Required,
    }
}

fn log_format(word: &str) -> LogFormat {
    if word == "json" { LogFormat::Json } else { LogFormat::Text }
}
