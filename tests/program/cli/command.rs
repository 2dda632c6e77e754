//! Commands that use a cluster.

use std::process::Output;

use quipu::client::ErrorReason;
use quipu_testing::fake::{FakeCluster, Fault, TOPIC};
use quipu_testing::{command, program};
use serde_json::Value;

use super::support::piped;

/// Runs `quipu` against the fake cluster.
pub(crate) async fn quipu(fake: &FakeCluster, args: &[&str], input: &str) -> Output {
    run(fake, &[], args, input).await
}

/// Like [`quipu`], with environment variables.
async fn quipu_with(fake: &FakeCluster, variables: &[(&str, &str)], args: &[&str]) -> Output {
    run(fake, variables, args, "").await
}

async fn run(fake: &FakeCluster, variables: &[(&str, &str)], args: &[&str], input: &str) -> Output {
    let mut command = command(program());
    command.env("QUIPU_SERVER", fake.servers()).envs(variables.iter().copied()).args(args);
    command.stdin(piped(input));
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

pub(crate) fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

#[track_caller]
pub(crate) fn out(output: &Output) -> &str {
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout)
}

pub(crate) fn json(output: &Output) -> Value {
    serde_json::from_str(out(output)).unwrap()
}

#[tokio::test]
async fn the_end_includes_the_records_behind_an_open_transaction() {
    let fake = FakeCluster::start(1).await;
    out(&quipu(&fake, &["produce", TOPIC], "a\nb\nc").await);
    fake.state().partitions[0].transaction_start = Some(1);
    for (option, expected) in [("--until-end", "a\nb\nc\n"), ("--last=1", "a\n")] {
        let read = quipu(&fake, &["consume", TOPIC, option], "").await;
        assert_eq!(out(&read), expected);
        assert!(text(&read.stderr).contains("open transaction"), "{read:?}");
    }
}

#[tokio::test]
async fn lines_are_produced_and_consumed() {
    let fake = FakeCluster::start(1).await;
    let input = "k1:first\nk2:second\nk3:third";
    let args = ["produce", TOPIC, "--key-separator", ":", "--header", "h=1", "-o", "json"];
    let summary = json(&quipu(&fake, &args, input).await);
    assert_eq!((&summary["records"], &summary["bytes"]), (&3.into(), &25.into()));

    let raw = quipu(&fake, &["consume", TOPIC, "--until-end"], "").await;
    assert_eq!(out(&raw), "first\nsecond\nthird\n");
    let notes = text(&raw.stderr);
    assert!(notes.starts_with("reading orders, partition 0 at 0\nposition: 0:3@"), "{notes}");

    let template = "%t/%p %o %k=%v %h %T\\n";
    let args = ["consume", TOPIC, "--from", "1", "--until-end", "-o", template];
    assert_eq!(
        out(&quipu(&fake, &args, "").await),
        "orders/0 1 k2=second h=1 2023-11-14T22:13:20.000Z\n\
         orders/0 2 k3=third h=1 2023-11-14T22:13:20.000Z\n"
    );

    let args = ["consume", TOPIC, "--from", "earliest", "--max-records", "1", "-o", "json"];
    let line = json(&quipu(&fake, &args, "").await);
    assert_eq!(line["value"], "first");
    assert_eq!(line["headers"][0]["name"], "h");
}

#[tokio::test]
async fn an_invalid_line_is_reported_with_its_number() {
    let fake = FakeCluster::start(1).await;
    let args = ["produce", TOPIC, "--key-separator", ":"];
    let output = quipu(&fake, &args, "a:1\nb\nc:3\n").await;
    assert_eq!(output.status.code(), Some(1));
    let error = text(&output.stderr);
    assert!(error.contains("stored before the error: 1 record\n"), "{error}");
    assert!(error.contains("line 2: the key separator"), "{error}");
    assert_eq!(fake.stored(0), ["1"]);
}

#[tokio::test]
async fn lines_that_are_stored_after_a_refused_line_are_reported() {
    let fake = FakeCluster::start(2).await;
    fake.state.lock().unwrap().faults.push_back(Fault::Reject(ErrorReason::LimitReached));
    let input = "a:1\nb:2\nc:3\nd:4\ne:5\nf:6\ng:7\nh:8\n".repeat(2);
    let output = quipu(&fake, &["produce", TOPIC, "--key-separator", ":"], &input).await;
    assert_eq!(output.status.code(), Some(5));
    let error = text(&output.stderr);
    let counts = error.lines().filter_map(|line| line.strip_prefix("stored ")?.split(' ').nth(3));
    let reported: usize = counts.map(|count| count.parse::<usize>().unwrap()).sum();
    assert_eq!(reported, fake.stored(0).len() + fake.stored(1).len(), "{error}");
}

#[tokio::test]
async fn topics_are_described() {
    let fake = FakeCluster::start(2).await;
    let described = json(&quipu(&fake, &["topic", "describe", TOPIC, "-o", "json"], "").await);
    assert_eq!(described["name"], TOPIC);
    assert_eq!(described["config"]["durability"], "fsync");
    assert_eq!(described["partitions"][1]["index"], 1);
    assert_eq!(described["partitions"][1]["leader_id"], 1);
    assert_eq!(described["partitions"][1]["high_watermark"], 0);
    let listed = json(&quipu(&fake, &["-o", "json", "topic", "list"], "").await);
    assert_eq!(listed[1]["name"], "payments", "{listed}");
}

#[tokio::test]
async fn unknown_topics_suggest_a_similar_name() {
    let fake = FakeCluster::start(1).await;
    for args in [&["topic", "describe", "oders"][..], &["produce", "oders"], &["consume", "oders"]]
    {
        let output = quipu(&fake, args, "").await;
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        let error = text(&output.stderr);
        assert!(error.ends_with("hint: did you mean `orders`?\n"), "{error}");
    }
}

#[tokio::test]
async fn an_unavailable_cluster_is_reported() {
    let fake = FakeCluster::start(1).await;
    let args = ["--server", "127.0.0.1:1", "--timeout", "300ms", "cluster", "status"];
    let output = quipu(&fake, &args, "").await;
    assert_eq!(output.status.code(), Some(4), "{output:?}");
    assert!(text(&output.stderr).contains("no server listens on 127.0.0.1:1\n"), "{output:?}");
}

#[tokio::test]
async fn a_cluster_is_described() {
    let fake = FakeCluster::start(1).await;
    let status = json(&quipu(&fake, &["cluster", "status", "-o", "json"], "").await);
    assert_eq!((&status["ok"], &status["nodes"][1]["id"]), (&true.into(), &2.into()));
    let nodes = quipu(&fake, &["node", "list"], "").await;
    assert!(out(&nodes).starts_with("NODE  STATE   ADDRESS"), "{nodes:?}");
}

#[tokio::test]
async fn raw_output_is_only_for_records() {
    let fake = FakeCluster::start(1).await;
    for output in ["raw", "%v"] {
        let output = quipu(&fake, &["topic", "list", "-o", output], "").await;
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
}

#[tokio::test]
async fn error_reasons_are_explained() {
    let fake = FakeCluster::start(1).await;
    let one = quipu(&fake, &["errors", "leader-not-available"], "").await;
    assert!(out(&one).contains("election"), "{one:?}");
    let all = json(&quipu(&fake, &["errors", "-o", "json"], "").await);
    assert!(all.as_array().unwrap().len() > 30);
    let output = quipu(&fake, &["errors", "NO_SUCH"], "").await;
    assert_eq!(output.status.code(), Some(3));
}

#[tokio::test]
async fn completions_support_all_shells() {
    let fake = FakeCluster::start(1).await;
    for shell in ["bash", "zsh", "fish"] {
        assert!(out(&quipu(&fake, &["completions", shell], "").await).contains("quipu"));
    }
    for (line, expected) in [
        (&["topic", "describe", "or"][..], "orders"),
        (&["consume", "--group", ""], "billing"),
        (&["--server", "127.0.0.1:1", "topic", "describe", ""], ""),
    ] {
        let line = [&["--", "quipu"], line].concat();
        let names = quipu_with(&fake, &[("COMPLETE", "fish")], &line).await;
        assert!(out(&names).contains(expected), "{line:?}: {names:?}");
        assert_eq!(out(&names).contains("orders"), expected == "orders", "{line:?}: {names:?}");
    }
}

#[tokio::test]
async fn records_get_the_trace_context_unless_they_have_one() {
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let fake = FakeCluster::start(1).await;
    out(&quipu(&fake, &["produce", TOPIC, "--traceparent", TRACE, "--header", "h=1"], "a").await);
    let own = ["produce", TOPIC, "--traceparent", TRACE, "--header", "traceparent=mine"];
    out(&quipu(&fake, &own, "b").await);
    let read = quipu(&fake, &["consume", TOPIC, "--until-end", "-o", "%v %h\\n"], "").await;
    assert_eq!(out(&read), format!("a h=1,traceparent={TRACE}\nb traceparent=mine\n"));
    let bad = quipu(&fake, &["produce", TOPIC, "--traceparent", "00-0-0-01"], "a").await;
    assert_eq!(bad.status.code(), Some(2));
}

/// Returns all records as JSON, without their offsets.
async fn content(fake: &FakeCluster) -> Vec<Value> {
    let lines = quipu(fake, &["consume", TOPIC, "--until-end", "-o", "json"], "").await;
    let record = |line: &str| {
        let mut record: Value = serde_json::from_str(line).unwrap();
        record.as_object_mut().unwrap().remove("offset");
        record
    };
    out(&lines).lines().map(record).collect()
}

#[tokio::test]
async fn produce_accepts_the_output_of_consume() {
    let fake = FakeCluster::start(1).await;
    let input = concat!(
        r#"{"key":"k","value":"text","headers":[{"name":"h","value":"1"}],"event_time_ms":7}"#,
        "\n",
        r#"{"key":"k","value":null}"#,
        "\n",
        r#"{"value":{"hex":"ff00"},"headers":[{"name":"b","value":{"hex":"80"}}]}"#,
        "\n"
    );
    let produce = ["produce", TOPIC, "--input", "json"];
    out(&quipu(&fake, &produce, input).await);
    let written = quipu(&fake, &["consume", TOPIC, "--until-end", "-o", "json"], "").await;
    let first = content(&fake).await;
    assert_eq!(first.len(), 3);
    assert_eq!((&first[0]["event_time_ms"], &first[1]["value"]), (&7.into(), &Value::Null));
    assert_eq!(first[2]["headers"][0]["value"]["hex"], "80");

    out(&quipu(&fake, &produce, out(&written)).await);
    let both = content(&fake).await;
    // A copy of a record without an event time gets the append time of the original.
    let mut copies = first.clone();
    for copy in &mut copies[1..] {
        copy["event_time_ms"] = 1_700_000_000_000_i64.into();
    }
    assert_eq!((both.len(), &both[..3], &both[3..]), (6, &first[..], &copies[..]));

    let wrong = quipu(&fake, &produce, "{\"vaule\":\"v\"}\n").await;
    assert_eq!(wrong.status.code(), Some(1));
    assert!(text(&wrong.stderr).contains("line 1: unknown field `vaule`"), "{wrong:?}");
    assert_eq!(content(&fake).await.len(), 6);
}

#[tokio::test]
async fn the_last_records_are_printed() {
    let fake = FakeCluster::start(1).await;
    out(&quipu(&fake, &["produce", TOPIC], "a\nb\nc\n").await);
    for (last, expected) in [("2", "b\nc\n"), ("9", "a\nb\nc\n")] {
        assert_eq!(out(&quipu(&fake, &["consume", TOPIC, "--last", last], "").await), expected);
    }
}

#[tokio::test]
async fn a_topic_is_exported_and_imported() {
    let fake = FakeCluster::start(2).await;
    for (partition, lines) in [("0", "a\nb\n"), ("1", "c\n")] {
        out(&quipu(&fake, &["produce", TOPIC, "--partition", partition], lines).await);
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("orders.jsonl");
    let file = file.to_str().unwrap();
    let exported = quipu(&fake, &["topic", "export", TOPIC, file, "-o", "json"], "").await;
    assert_eq!(json(&exported)["records"], 3);
    let again = quipu(&fake, &["topic", "export", TOPIC, file], "").await;
    assert!(text(&again.stderr).contains("exists"), "{again:?}");
    let files = std::fs::read_dir(dir.path()).unwrap().count();
    assert_eq!(files, 1, "the temporary file must be deleted");

    let copy = FakeCluster::start(2).await;
    assert_eq!(
        json(&quipu(&copy, &["topic", "import", TOPIC, file, "-o", "json"], "").await)["records"],
        3
    );
    assert_eq!((copy.stored(0), copy.stored(1)), (fake.stored(0), fake.stored(1)));

    let small = FakeCluster::start(1).await;
    let output = quipu(&small, &["topic", "import", TOPIC, file], "").await;
    assert!(text(&output.stderr).contains("the topic has 1 partition"), "{output:?}");
}

#[tokio::test]
async fn null_and_empty_stay_distinct_through_an_import_and_an_export() {
    let fake = FakeCluster::start(1).await;
    let headers = serde_json::json!([{"name": "a", "value": null}, {"name": "b", "value": ""}]);
    let line = serde_json::json!({"partition": 0, "key": "", "value": null, "headers": headers});
    out(&quipu(&fake, &["topic", "import", TOPIC, "-"], &line.to_string()).await);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("orders.jsonl");
    out(&quipu(&fake, &["topic", "export", TOPIC, file.to_str().unwrap()], "").await);
    let exported: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    for field in ["key", "value", "headers"] {
        assert_eq!(exported[field], line[field]);
    }
}

#[tokio::test]
async fn an_import_warns_if_it_splits_the_history_of_a_key() {
    let fake = FakeCluster::start(2).await;
    let lines = [0, 1].map(|index| format!(r#"{{"partition":{index},"key":"k","value":"v"}}"#));
    let output = quipu(&fake, &["topic", "import", TOPIC, "-"], &lines.join("\n")).await;
    assert!(text(&output.stderr).contains("will be split"), "{output:?}");
}

#[tokio::test]
async fn an_existing_topic_is_accepted_on_request() {
    let fake = FakeCluster::start(2).await;
    let create = ["topic", "create", TOPIC, "--partitions", "6"];
    fake.state().errors.push_back(ErrorReason::TopicExists);
    assert_eq!(quipu(&fake, &create, "").await.status.code(), Some(5));
    fake.state().errors.push_back(ErrorReason::TopicExists);
    let output = quipu(&fake, &[&create[..], &["--if-not-exists"]].concat(), "").await;
    assert!(out(&output).starts_with("topic orders exists"), "{output:?}");
    assert!(text(&output.stderr).contains("exists with 2 partitions"), "{output:?}");
}

#[tokio::test]
async fn tables_fit_eighty_columns() {
    let fake = FakeCluster::start(2).await;
    for args in [
        &["topic", "list"][..],
        &["topic", "describe", TOPIC],
        &["group", "list"],
        &["group", "describe", "billing"],
        &["node", "list"],
        &["cluster", "status"],
        &["errors"],
    ] {
        let output = quipu(&fake, args, "").await;
        let widest = out(&output).lines().max_by_key(|line| line.chars().count()).unwrap();
        assert!(widest.chars().count() <= 80, "{args:?}: {widest}");
    }
}

#[tokio::test]
async fn a_context_selects_a_cluster() {
    let fake = FakeCluster::start(1).await;
    let home = tempfile::tempdir().unwrap();
    let home = [("XDG_CONFIG_HOME", home.path().to_str().unwrap()), ("QUIPU_SERVER", "")];
    let run = async |args: &[&str]| quipu_with(&fake, &home, args).await;
    let added = json(&run(&["context", "add", "test", &fake.servers(), "-o", "json"]).await);
    assert_eq!(added["added"], "test");
    out(&run(&["topic", "list", "--context", "test"]).await);
    out(&run(&["context", "use", "test"]).await);
    assert!(out(&run(&["topic", "list"]).await).contains(TOPIC));
    let listed = json(&run(&["context", "list", "-o", "json"]).await);
    assert_eq!((&listed[0]["name"], &listed[0]["is_selected"]), (&"test".into(), &true.into()));
    out(&run(&["context", "remove", "test"]).await);
    let unknown = run(&["topic", "list", "--context", "test"]).await;
    assert_eq!(unknown.status.code(), Some(3), "{unknown:?}");
    assert!(text(&unknown.stderr).contains("unknown context `test`"), "{unknown:?}");
}
