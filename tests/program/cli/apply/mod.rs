//! `quipu dump` and `quipu apply`.

mod rabbitmq;
mod random;

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use quipu_testing::tls::files;
use quipu_testing::{Addresses, Cluster, Node, command, program, temp_dir};

use super::command::{out, text};
use super::confirmation::{fill, run};
use super::support::piped;

/// A file with each key, as `quipu dump` prints it.
const SHOP: &str = r#"topics:
  "010":
    partitions: 1
  "no":
    partitions: 1
  orders:
    partitions: 2
    replicas: 1
    config:
      max.message.bytes: 2MiB
      retention.ms: 31d
groups:
  billing:
    topics: ["no", orders]
    filters:
      orders: "key = 'é\U0000001B'"
    session-timeout: 45s
    idle-expiry: 7d
queues:
  failed:
    own-topic:
      partitions: 1
      config:
        retention.bytes: 1GiB
  mails:
    max-attempts: 5
    ttl: 1h
    max-length: 100
    reject-new: true
    returned-first: true
    dead-letter-exchange: amq.fanout
    dead-letter-key: late
  payments:
    topics: [orders, "x*"]
    filter: "value.total > 5"
    keyed: true
    breaker: 3
  shop.ranked:
    amqp:
      virtual-host: shop
      arguments:
        x-max-priority: 2
    processing-timeout: 2h
exchanges:
  amq.fanout:
    type: fanout
    bindings:
      - {queue: failed}
  events:
    type: topic
    alternate: amq.fanout
    bindings:
      - {queue: mails, key: "order.#"}
      - {exchange: amq.fanout, key: "*", headers: {region: eu}}
"#;

fn apply(cluster: &Cluster, file: impl AsRef<[u8]>, options: &str) -> Output {
    let path = cluster.root().join("quipu.yaml");
    fs::write(&path, file).unwrap();
    run(cluster, &format!("apply {} {options}", path.display()))
}

fn dump(cluster: &Cluster) -> String {
    out(&run(cluster, "dump")).to_owned()
}

#[track_caller]
fn expect_error(output: &Output, code: i32, part: &str) {
    assert_eq!(output.status.code(), Some(code), "{part}: {output:?}");
    assert!(text(&output.stderr).contains(part), "{part}: {output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_applied_once_however_it_is_saved() {
    let cluster = Cluster::start(1).await;
    let empty = dump(&cluster);
    expect_error(&apply(&cluster, SHOP, "--dry-run --yes"), 6, "nothing was changed");
    expect_error(&apply(&cluster, SHOP, ""), 1, "add --yes");
    assert_eq!(dump(&cluster), empty);
    assert!(out(&apply(&cluster, SHOP, "--yes")).contains("9 to create, 1 to change"));
    assert_eq!(dump(&cluster), SHOP);

    let windows = format!("\u{feff}---\r\n{}", SHOP.replace('\n', " \r\n"));
    let utf_16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
    let unquoted = SHOP.replace("\"no\"", "no").replace("\"010\"", "010").replace("true", "yes");
    let merged = SHOP
        .replace("\"010\":", "\"010\": &one")
        .replace("\"no\":\n    partitions: 1", "\"no\":\n    <<: *one");
    let spelled = SHOP.replace("retention.ms: 31d", "retention_ms: 744h");
    let json = out(&run(&cluster, "dump -o json")).replace("  ", "\t");
    for file in
        [windows.into(), utf_16, unquoted.into(), merged.into(), spelled.into(), json.into()]
    {
        assert_eq!(out(&apply(&cluster, file, "--prune --dry-run")), "nothing to change\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistake_names_its_line_and_changes_nothing() {
    let cluster = Cluster::start(1).await;
    cluster.run(&["topic", "create", "old", "--partitions", "2"]);
    cluster.run(&["exchange", "create", "x"]);
    cluster.run(&["queue", "create", "jobs"]);
    cluster.run(&["queue", "create", "both", "--topic", "old", "--from", "earliest"]);
    let before = dump(&cluster);
    for (rest, code, part) in [
        ("  new:", 2, ":3: \"new\" is already on line 2"),
        ("  t:\n\tpartitions: 1", 2, ":4: "),
        ("  t:\n    partition: 1", 2, ":4: topic t: unknown key \"partition\""),
        ("  t:\n    partitions: 010", 2, ":4: topic t: partitions: 010 could be octal"),
        ("  t:\n    config:\n      retention.ms: 1M", 2, ":5: topic t: "),
        ("  a b:", 2, ":3: topic a b: "),
        ("---\ntopics:", 2, "a second document"),
        ("queues:\n  q:\n    topics: [*x]", 2, "in quotes"),
        ("queues:\n  q:\n    topics: [typo]", 2, ":4: queue q: the topic typo is not in the file"),
        ("queues:\n  q: {keyed: true, max-length: 1}", 2, "cannot be combined with keyed"),
        ("queues:\n  q: {dead-letter-exchange: x}", 2, "the exchange x has no binding"),
        ("queues:\n  q: {webhook: \"https://example.org\"}", 2, "a webhook is secret"),
        ("exchanges:\n  y:\n    bindings:\n      - queue: jobs\n        key: #", 2, ":7: "),
        ("exchanges:\n  y: {alternate: typo}", 2, ":4: exchange y: the exchange typo is not in"),
        ("queues:\n  q: {from: latest}", 2, ":4: queue q: from: it needs `topics`"),
        ("groups:\n  g: {topics: [new], from: 5}", 2, "the new topic new will be empty"),
        ("groups:\n  g: {topics: [new], from: \"group:x\"}", 2, "the cluster has no group x"),
        ("groups:\n  g: {topics: [new], from: 2999-01-01T00:00:00Z}", 2, "in the future"),
        ("groups:\n  g: {topics: [old], from: 5}", 3, ":4: group g: "),
        ("queues:\n  both: {topics: [new, old]}", 5, "keep old, and put new topics last"),
        ("users:\n  alice:", 2, "users need a cluster with TLS"),
        ("  t: {replicas: 9}", 1, ":3: topic t: "),
        ("  old: {config: {durability: memory}}", 1, ":3: topic old: "),
        ("  old: {partitions: 1}", 5, ":3: topic old: it has 2 partitions"),
        ("  jobs:", 5, "the queue jobs owns it"),
        ("queues:\n  jobs: {keyed: true}", 5, "differs in keyed"),
        ("exchanges:\n  x: {type: topic}", 5, "exists with type direct"),
    ] {
        expect_error(&apply(&cluster, format!("topics:\n  new:\n{rest}\n"), "--yes"), code, part);
    }
    expect_error(&run(&cluster, "exchange create y --alternate typo"), 1, "create it first");
    expect_error(&apply(&cluster, "# nothing\n", "--prune --yes"), 2, "the file is empty");
    expect_error(&apply(&cluster, b"topics:\n  caf\xe9:\n", "--yes"), 2, "save the text as UTF-8");
    assert_eq!(dump(&cluster), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_line_restores_the_default_and_only_prune_deletes() {
    let cluster = Cluster::start(1).await;
    out(&apply(&cluster, SHOP, "--yes"));
    fill(&cluster, "mails", 3).await;
    let file = "queues:\n  failed:\n  shop.ranked: {amqp: {virtual-host: shop, arguments: \
                {x-max-priority: 2}}}\n";
    let plan = out(&apply(&cluster, file, "--yes")).to_owned();
    assert!(plan.contains("retention.bytes: 1GiB -> default"), "{plan}");
    let changed = SHOP
        .replace("      config:\n        retention.bytes: 1GiB\n", "")
        .replace("    processing-timeout: 2h\n", "");
    assert_eq!(dump(&cluster), changed);
    let config = cluster.client().describe_topic("failed").await.unwrap().config;
    assert_eq!(config["retention"], "consumed");

    let plan = out(&apply(&cluster, file, "--prune --yes")).to_owned();
    assert!(plan.contains("! Its topic mails will be deleted, with 3 records."), "{plan}");
    let left = dump(&cluster);
    assert!(
        !left.contains("mails") && left.contains("billing") && left.contains("events"),
        "{left}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_reader_of_a_topic_announces_the_records_that_it_releases() {
    let cluster = Cluster::start(1).await;
    out(&run(&cluster, "topic create kept --keep until-consumed"));
    out(&run(&cluster, "topic create other"));
    out(&run(&cluster, "group create old --topic other --from earliest"));
    fill(&cluster, "kept", 3).await;
    fill(&cluster, "other", 3).await;
    let skipped = "It will delete 3 records before the start of";
    let filtered = "It has 3 records, and will delete any that";
    for (file, loss) in [
        ("groups:\n  g: {topics: [kept], from: latest}", Some(skipped)),
        ("groups:\n  g: {topics: [\"k*\"], from: latest}", Some(skipped)),
        ("groups:\n  g: {topics: [kept], filter: key = 'b'}", Some(filtered)),
        ("groups:\n  g: {topics: [kept, other], filters: {kept: key = 'b'}}", Some(filtered)),
        ("groups:\n  old: {topics: [kept, other], from: latest}", Some(skipped)),
        ("topics:\n  t:\nqueues:\n  q: {topics: [t, kept], ttl: 1ms}", Some(filtered)),
        ("queues:\n  q: {own-topic: {}, topics: [kept], from: latest}", Some(skipped)),
        ("groups:\n  g: {topics: [kept]}", None),
        ("groups:\n  g: {topics: [other], from: latest}", None),
    ] {
        let output = apply(&cluster, file, "--dry-run");
        assert_eq!(output.status.code(), Some(6), "{file}: {output:?}");
        let expected = loss.unwrap_or("0 with losses");
        assert!(text(&output.stdout).contains(expected), "{file}: {output:?}");
    }
    for line in ["group create g", "queue create q", "group subscribe old"] {
        expect_error(&run(&cluster, &format!("{line} --topic kept --from latest")), 1, skipped);
    }
    expect_error(&run(&cluster, "group create g --topic kept --from latest --dry-run"), 0, skipped);
    assert_eq!(cluster.client().list_groups("").await.unwrap().len(), 1);

    out(&apply(&cluster, "groups:\n  g: {topics: [kept], filter: key = 'a'}", "--yes"));
    // A further reader releases nothing.
    out(&run(&cluster, "queue create q --topic kept --from latest"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_shows_only_what_has_an_effect() {
    let cluster = Cluster::start(1).await;
    out(&apply(&cluster, "queues:\n  q: {own-topic: {partitions: 1}}", "--yes"));
    let file =
        "queues:\n  q: {max-length: 5}\nexchanges:\n  x: {bindings: {queue: q, headers: {a: b}}}";
    let plan = out(&apply(&cluster, file, "--yes")).to_owned();
    assert!(!plan.contains("partitions") && plan.contains("ignores the headers"), "{plan}");
}

#[tokio::test(flavor = "multi_thread")]
async fn users_are_applied_without_their_tokens() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
    node.set_tls(&tls);
    node.start();
    node.wait_until_ready();
    let dir = tls.dir.as_ref().unwrap();
    let quipu = |token: &Path, line: &str, input: &str| {
        let mut command = command(program());
        command.args(line.split(' ')).arg("--token").arg(token).arg("--ca").arg(dir.join("ca.crt"));
        command.args(["--server", &node.addresses.clients.to_string()]);
        command.stdin(piped(input)).output().unwrap()
    };
    let admin = dir.join("admin.token");
    let [ops, team] = [("ops", "--admin"), ("team", "--manage a* --read a*")].map(|(name, may)| {
        let path = root.path().join(name);
        fs::write(&path, out(&quipu(&admin, &format!("user create {name} {may}"), ""))).unwrap();
        path
    });
    expect_error(&quipu(&admin, "user create ops --admin", ""), 5, "exists already");
    assert_eq!(out(&quipu(&admin, "user create ops --if-not-exists", "")), "");
    let users = "users:\n  shop:\n    write: [\"orders*\"]\n    monitor: true\n    identities: \
                 [\"oidc:shop\"]\n    quota:\n      write-rate: 10MiB\n  team:\n    manage: \
                 [\"a*\"]\n";
    let file = format!("topics: {{a1: , b1: }}\ngroups: {{secret: {{topics: a1}}}}\n{users}");
    let plan = out(&quipu(&ops, "apply - --prune --yes", &file)).to_owned();
    assert!(plan.contains("team will lose 1 permission"), "{plan}");
    let dumped = out(&quipu(&ops, "dump", "")).to_owned();
    assert!(
        dumped.ends_with(&users.replace("users:\n", "users:\n  ops:\n    admin: true\n")),
        "{dumped}"
    );

    let seen = out(&quipu(&team, "dump", "")).to_owned();
    assert!(seen.contains("a1") && !seen.contains("b1") && !seen.contains("secret"), "{seen}");
    expect_error(&quipu(&team, "topic delete b1 --dry-run", ""), 5, "--manage");

    let routes = "queues: {q: }\nexchanges: {e: {bindings: {queue: q}}}\n";
    out(&quipu(&ops, "apply - --yes", &format!("{routes}users: {{team: {{read: [e, q]}}}}")));
    let revocation = "users: {team: {read: [q]}}";
    expect_error(&quipu(&ops, "apply - --yes", revocation), 5, "binding e to q");
    let plan = out(&quipu(&ops, "apply - --yes", &format!("{routes}{revocation}"))).to_owned();
    assert!(plan.contains("! These routes will keep delivering"), "{plan}");
    out(&quipu(&ops, "apply - --prune --yes", "users: {}"));
    assert!(out(&quipu(&ops, "dump", "")).ends_with("users:\n  ops:\n    admin: true\n"));
    // The audit log names the call that a change contains.
    assert!(node.log().contains("UserService/DeleteUser") && !node.log().contains("ApplyChange"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn thousands_of_equal_topics_are_checked_with_few_calls() {
    let cluster = Cluster::start(1).await;
    let topic = |n| format!("  topic-{n}:\n    partitions: 1\n    config: {{retention.ms: 7d}}\n");
    let file = format!("topics:\n{}", (0..3_000).map(topic).collect::<String>());
    out(&apply(&cluster, &file, "--yes"));
    let mut fastest = Duration::MAX;
    for _ in 0..5 {
        let started = Instant::now();
        assert_eq!(out(&apply(&cluster, &file, "--prune --dry-run")), "nothing to change\n");
        fastest = fastest.min(started.elapsed());
    }
    println!("the check took {fastest:?}");
    let metrics = cluster.iter().next().unwrap().get("/metrics").unwrap();
    let counted = |line: &&str| line.contains("PlanChange") || line.contains("DescribeTopic");
    assert!(metrics.lines().filter(counted).all(|line| line.ends_with(" 0")), "{metrics}");
}
