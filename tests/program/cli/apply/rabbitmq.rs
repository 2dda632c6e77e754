//! The `definitions.json` of RabbitMQ.

use quipu_testing::Cluster;
use serde_json::{Value, json};

use super::{apply, dump, expect_error};
use crate::cli::command::out;

const TRANSLATED: &str = r#"topics: {}
groups: {}
queues:
  shop.dead:
    amqp:
      virtual-host: shop
    max-length: 9
  shop.invoices:
    amqp:
      virtual-host: shop
    max-attempts: 4
    ttl: 1min
    dead-letter-exchange: shop.amq.fanout
  shop.orders:
    amqp:
      virtual-host: shop
      arguments:
        x-message-ttl: 1000
    dead-letter-exchange: shop.amq.fanout
exchanges:
  shop.amq.fanout:
    type: fanout
    bindings:
      - {queue: shop.dead}
  shop.events:
    type: headers
    alternate: shop.ring
    delayed: true
    virtual-host: shop
    bindings:
      - {queue: shop.orders, key: "😀", headers: {total: "(integer) 5", x-match: any}}
"#;

fn export() -> Value {
    let queue = |name: &str, arguments: Value| {
        json!({"name": name, "vhost": "shop", "durable": true, "auto_delete": name == "reply",
            "arguments": arguments})
    };
    let binding = |source: &str, destination: &str, key: &str, arguments: Value| {
        json!({"source": source, "vhost": "shop", "destination": destination,
            "destination_type": "queue", "routing_key": key, "arguments": arguments})
    };
    json!({
        "rabbit_version": "4.2.5",
        "users": [{"name": "shop", "password_hash": "hidden"}],
        "vhosts": [{"name": "shop", "limits": []}],
        "parameters": [{"name": "relay", "vhost": "shop", "value": {"uri": "amqp://hidden"}}],
        "policies": [
            {"vhost": "shop", "name": "base", "pattern": "", "priority": 0,
                "definition": {"max-length": 9}},
            {"vhost": "shop", "name": "dlx", "pattern": "^(?!(d|x)ead).*(s|[|)])",
                "apply-to": "queues",
                "priority": 1, "definition": {"message-ttl": 60_000, "delivery-limit": 3,
                "dead-letter-exchange": "amq.fanout", "max-length-bytes": 5}},
        ],
        "queues": [
            queue("orders", json!({"x-message-ttl": 1000, "x-queue-mode": "lazy"})),
            queue("invoices", json!({"x-queue-type": "quorum"})),
            queue("dead", json!({"x-queue-type": "classic"})),
            queue("reply", json!({})),
            queue("log", json!({"x-queue-type": "stream"})),
        ],
        "exchanges": [
            {"name": "events", "vhost": "shop", "type": "x-delayed-message", "durable": true,
                "arguments": {"x-delayed-type": "headers", "alternate-exchange": "ring"}},
            {"name": "ring", "vhost": "shop", "type": "x-consistent-hash"},
        ],
        "bindings": [
            binding("events", "orders", "😀", json!({"x-match": "any", "total": 5})),
            binding("amq.fanout", "dead", "", json!([])),
            binding("ring", "orders", "1", json!({})),
        ],
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_is_translated_and_the_rest_is_listed() {
    let cluster = Cluster::start(1).await;
    let file = export().to_string();
    expect_error(&apply(&cluster, &file[..file.len() - 1], "--yes"), 2, "quipu.yaml:");
    let commented = file.replacen('{', "{\n// ours\n", 1);
    expect_error(&apply(&cluster, commented, "--yes"), 2, "quipu.yaml:");
    let plan = out(&apply(&cluster, &file, "--yes")).to_owned();
    assert_eq!(dump(&cluster), TRANSLATED);
    for left_out in [
        "policy dlx in shop: max-length-bytes",
        "queue orders in shop: the argument x-queue-mode",
        "queue reply in shop",
        "queue log in shop",
        "exchange ring in shop",
        "binding from shop.ring to shop.orders",
        "alternate exchange of shop.events",
        "user shop",
        "parameter relay in shop",
    ] {
        assert!(plan.contains(&format!("not applied: {left_out}")), "{left_out}: {plan}");
    }
    assert!(!plan.contains("hidden"), "{plan}");

    let indented = serde_json::to_string_pretty(&export()).unwrap().replace("  ", "\t");
    let windows = format!("\u{feff}{}", indented.replace('\n', "\r\n"));
    let escaped = file.replace('😀', "\\ud83d\\ude00").replace('/', "\\/");
    for file in [windows, escaped, TRANSLATED.to_owned()] {
        assert!(out(&apply(&cluster, file, "--prune --dry-run")).ends_with("nothing to change\n"));
    }
}
