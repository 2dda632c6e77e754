//! Files and values as people write them, and errors about misplaced secrets.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use quipu::proto::v1::GroupMode;
use quipu_testing::fake::{FakeCluster, TOPIC};
use quipu_testing::queues::{QUEUE, create_group, create_topic};
use quipu_testing::tls::{admin_token, files, read};
use quipu_testing::{Addresses, Cluster, Node, command, program, temp_dir};
use serde_json::{Value, json};

use super::command::{json, out, text};
use super::support::piped;

const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Returns a text as Notepad, Excel and PowerShell save it.
fn saved_on_windows(text: &str) -> [Vec<u8>; 3] {
    let crlf = text.replace('\n', "\r\n");
    [
        format!("{crlf} \r\n\r\n").into(),
        format!("\u{feff}{text}").into(),
        utf16(&format!("\u{feff}{crlf}")),
    ]
}

/// Prepares a command. `line` has the arguments that contain no space.
fn quipu(line: &str) -> Command {
    let mut command = command(program());
    command.args(line.split(' '));
    command
}

async fn run(mut command: Command) -> Output {
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

#[track_caller]
fn expect_error(output: &Output, cause: &str) {
    assert!(
        !output.status.success() && text(&output.stderr).contains(cause),
        "{cause}: {output:?}"
    );
}

/// Produces a file, or its content through a pipe. Returns the keys and values that are stored.
async fn produce(options: &str, content: &[u8], is_file: bool) -> (Output, Value) {
    let fake = FakeCluster::start(1).await;
    let dir = temp_dir();
    let path = dir.path().join("input");
    fs::write(&path, content).unwrap();
    let mut produce = quipu(format!("produce {TOPIC} {options}").trim());
    produce.env("QUIPU_SERVER", fake.servers());
    if is_file {
        produce.stdin(fs::File::open(path).unwrap());
    } else {
        produce.stdin(piped(content));
    }
    let output = run(produce).await;
    let mut consume = quipu(&format!("consume {TOPIC} --until-end -o json"));
    consume.env("QUIPU_SERVER", fake.servers());
    let consumed = run(consume).await;
    let lines = out(&consumed).lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    (output, lines.map(|line| json!([line["key"], line["value"]])).collect())
}

#[tokio::test]
async fn a_file_from_windows_gives_the_records_of_a_clean_one() {
    let lines = "{\"key\":\"zoë\",\"value\":\"a\"}\n{\"key\":\"bob\",\"value\":\"b\"}\n";
    for (options, clean) in [("--key-separator :", "zoë:a\nbob:b\n"), ("--input json", lines)] {
        for (number, content) in saved_on_windows(clean).iter().enumerate() {
            let (output, stored) = produce(options, content, number % 2 == 0).await;
            assert_eq!(stored, json!([["zoë", "a"], ["bob", "b"]]), "{output:?}");
            out(&output);
        }
    }
}

#[tokio::test]
async fn a_range_of_times_that_ends_before_it_begins_is_refused() {
    let fake = FakeCluster::start(1).await;
    let mut consume = quipu(&format!("consume {TOPIC} --from 1h --until 2h"));
    consume.env("QUIPU_SERVER", fake.servers());
    expect_error(&run(consume).await, "is before --from");
}

#[tokio::test]
async fn a_bad_file_is_refused_with_its_cause_and_stores_nothing() {
    for (options, content, cause) in [
        ("", &b"a\nM\xfcller\n"[..], "line 2: the encoding is neither UTF-8"),
        ("", &utf16("a\nb\n"), "UTF-16 with a byte order mark"),
        ("", &[&utf16("\u{feff}a\r\n")[..], b"b,22\r\n"].concat(), "line 2: the text begins as"),
        ("", &[&utf16("\u{feff}a\r\n")[..], b"b,2\r\n"].concat(), "line 2: the text begins as"),
        ("--key-separator ,", b"a,1\n\"Smith, J\",5\n", "inside quotes"),
        ("", b"a\rb\r", "carriage returns"),
        ("--key-separator :", b"a:1\nb\n", "line 2: the key separator"),
        ("--input json", b"{\"value\":\"a\"}\n{\n\"value\":\"b\"}\n", "one whole JSON object"),
    ] {
        let (output, stored) = produce(options, content, true).await;
        expect_error(&output, cause);
        assert_eq!(stored, json!([]));
    }
}

#[tokio::test]
async fn raw_input_keeps_every_byte() {
    let (output, stored) = produce("--input raw", b"\xff\xfe\0\r\n\n\xef\xbb\xbfa\r", true).await;
    let expected = json!([[null, {"hex": "fffe000d"}], [null, ""], [null, "\u{feff}a\r"]]);
    assert_eq!(stored, expected, "{output:?}");
}

#[tokio::test]
async fn json_as_a_value_is_stored_as_it_was_written() {
    let value = r#"{"z": 1.10, "a": [123456789012345678901234567890, "}\""]}"#;
    let lines = format!(
        "{{ \"key\" : 7 , \"value\": {value}}}\n{}\n",
        r#"{"value":{"hex":"ff","name":"red"},"key":{"hex":"FF"},"headers":[]}"#
    );
    let (output, stored) = produce("--input json", lines.as_bytes(), false).await;
    let expected = json!([["7", value], [{"hex": "ff"}, r#"{"hex":"ff","name":"red"}"#]]);
    assert_eq!(stored, expected, "{output:?}");
}

#[tokio::test]
async fn words_and_durations_have_any_letter_case() {
    let options = "--codec LZ4 --acks all --input TEXT --ttl 24H -o JSON";
    let (output, stored) = produce(options, b"a\n", false).await;
    assert_eq!(stored, json!([[null, "a"]]), "{output:?}");
    expect_error(&produce("--delay 30M", b"a\n", false).await.0, "min for minutes, or months");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_without_a_zone_is_local_and_is_printed() {
    let nodes = Cluster::start(1).await;
    create_topic(&nodes.client(), 1, 1).await;
    create_group(&nodes.client(), QUEUE, GroupMode::Queue).await;
    let reset = |zone: &str, time: &str| {
        let mut reset = quipu(&format!("group reset {QUEUE} --yes --from"));
        reset.arg(time).env("TZ", zone).env("QUIPU_SERVER", &nodes.servers()[0]);
        reset.output().unwrap()
    };
    for (time, understood) in [
        ("2026-01-05 10:00:00", "2026-01-05T10:00:00+01:00 (in UTC, 2026-01-05T09:00:00.000Z)"),
        ("2026-01-05 10:00", "2026-01-05T10:00:00+01:00"),
        ("2026-01-05", "2026-01-05T00:00:00+01:00"),
        ("2025-07-05T10:00+0100", "2025-07-05T11:00:00+02:00"),
        ("2025-10-26T02:30:00+01:00", "2025-10-26T01:30:00.000Z"),
        ("NOW", "the time is 20"),
    ] {
        let output = reset(BERLIN, time);
        out(&output);
        assert!(text(&output.stderr).contains(understood), "{time}: {output:?}");
    }
    let both = "write 2025-10-26T02:30:00+02:00 or 2025-10-26T02:30:00+01:00";
    expect_error(&reset(BERLIN, "2025-10-26 02:30"), both);
    expect_error(&reset(BERLIN, "2025-03-30 02:30"), "does not exist");
    expect_error(&reset("Europe/Berln", "2026-01-05 10:00"), "in TZ is unknown");
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_settings_have_the_usual_spellings() {
    let nodes = Cluster::start(1).await;
    let run = |line: &str| {
        let servers = format!("{0}, {0},", nodes.servers()[0]);
        quipu(line).env("QUIPU_SERVER", servers).output().unwrap()
    };
    out(&run("topic create t"));
    for (option, name, value) in [
        ("--keep 10G", "retention.bytes", "10000000000"),
        ("--keep 10m", "retention.ms", "600000"),
        ("--keep 24H", "retention.ms", "86400000"),
        ("--config retention.bytes=1.5gb", "retention.bytes", "1500000000"),
        ("--config retention.bytes=1Gi", "retention.bytes", "1073741824"),
        ("--config compression.type=LZ4", "compression.type", "lz4"),
    ] {
        out(&run(&format!("topic alter t --yes {option}")));
        assert_eq!(json(&run("topic describe t -o json"))["config"][name], value, "{option}");
    }
    for (option, cause) in [
        ("--keep 10M", "ambiguous"),
        ("--config retention.ms=1H30M", "min for minutes"),
        ("--config retention.bytes=100Mb", "bits"),
        ("--config retention.bytes=1.000", "bytes"),
        ("--config cleanup.policy=COMPACT", "but the latest of each key"),
    ] {
        expect_error(&run(&format!("topic alter t {option}")), cause);
    }
}

#[test]
fn the_configuration_and_the_contexts_are_read_as_people_write_them() {
    let dir = temp_dir();
    fs::create_dir(dir.path().join("quipu")).unwrap();
    let config = "node_id = 1\nseeds = \"1@127.0.0.1:7501,\"\nlog.level = \"INFO, a=Debug\"\n";
    let contexts = "[contexts.a]\nservers = [\"a:1\"]\n";
    for (config, contexts) in saved_on_windows(config).iter().zip(saved_on_windows(contexts)) {
        fs::write(dir.path().join("quipu.toml"), config).unwrap();
        let mut show = quipu("config show --config quipu.toml --log-format JSON");
        show.env("QUIPU_DATA_DIR", "\"/data\"\r").env("QUIPU_JOIN", "False");
        let shown = show.current_dir(dir.path()).output().unwrap();
        for expected in [" info,a=debug\n", " json\n", " /data\n"] {
            assert!(out(&shown).contains(expected), "{expected}: {}", out(&shown));
        }
        fs::write(dir.path().join("quipu/contexts.toml"), contexts).unwrap();
        let listed = quipu("context list -o json").env("XDG_CONFIG_HOME", dir.path()).output();
        assert_eq!(json(&listed.unwrap())[0]["servers"], json!(["a:1"]));
    }
}

#[test]
fn keys_certificates_and_tokens_are_read_as_people_save_them() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let other = read(&files(root.path(), "other"), "ca.crt");
    let [ca, token] = ["ca.crt", "admin.token"].map(|name| read(&tls, name));
    let dir = tls.dir.as_ref().unwrap();
    let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
    node.set_tls(&tls);
    for name in ["cluster.key", "admin.token"] {
        fs::write(dir.join(name), utf16(&format!("\u{feff}{}", read(&tls, name)))).unwrap();
    }
    node.start();
    node.wait_until_ready();
    let list = |ca: &[u8], token: &Path| {
        fs::write(root.path().join("ca"), ca).unwrap();
        let mut list = quipu(&format!("topic list --server {}", node.addresses.clients));
        list.env("QUIPU_CA", root.path().join("ca")).env("QUIPU_TOKEN", token).output().unwrap()
    };
    let file = root.path().join("token");
    for (ca, token) in saved_on_windows(&(ca.clone() + &other)).iter().zip(saved_on_windows(&token))
    {
        fs::write(&file, token).unwrap();
        out(&list(ca, &file));
    }
    // The authority that counts is the second one.
    for joined in
        [format!("{other}\u{feff}{ca}"), other.trim().to_owned() + &ca, format!("{other}  {ca}")]
    {
        out(&list(joined.as_bytes(), &file));
    }
    expect_error(&list(&[other.as_bytes(), &utf16(&ca)].concat(), &file), "mixes UTF-16 and UTF-8");
    let token = token.trim();
    for pasted in [format!("\"{token}\""), format!(" {token}\r"), format!("Bearer {token}")] {
        out(&list(ca.as_bytes(), Path::new(&pasted)));
    }
}

#[test]
fn no_error_contains_a_misplaced_secret() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let admin = admin_token(&tls);
    let token = admin.reveal();
    let digits = token.rsplit('_').next().unwrap();
    let key = read(&tls, "cluster.key");
    let key_line = key.lines().nth(1).unwrap();
    let decimal = format!("{:?}", &key_line.as_bytes()[..8]).replace(['[', ']'], "");
    fs::write(root.path().join("tls/cluster.key"), key.replace('\n', " ")).unwrap();
    fs::create_dir(root.path().join("quipu")).unwrap();
    let contexts = format!("[contexts.a]\ntoken = {digits}\n");
    fs::write(root.path().join("quipu/contexts.toml"), contexts).unwrap();
    let mut leaks = Vec::new();
    for (line, value) in [
        ("topic list --server 127.0.0.1:1 --ca tls/ca.crt --token", digits),
        ("topic list --token Bearer", token),
        ("topic list --server", token),
        ("topic list --server", "ann:hunter2,x@127.0.0.1:1"),
        ("topic list --server 127.0.0.1:1 --ca", token),
        ("topic list --timeout 1ms --server", "ann:hunter2@127.0.0.1:1"),
        ("topic list --server", "amqp://ann:hunter2@127.0.0.1:1"),
        ("topic list --server 127.0.0.1:1 --ca tls/ca.crt", &format!("--client-cert={key}")),
        ("topic list", "https://127.0.0.1/services/hunter2"),
        ("topic list", "whsec_hunter2hunter2"),
        ("config show --node-id", token),
        (
            "config show --node-id 1 --seeds 1@127.0.0.1:7501 --data-dir d --oidc-issuer",
            "https://ann:hunter2@127.0.0.1",
        ),
        ("context", "list"),
        ("keygen", "tls"),
    ] {
        let mut command = quipu(line);
        command.arg(value).current_dir(root.path()).env("XDG_CONFIG_HOME", root.path());
        let output = command.output().unwrap();
        let error = text(&output.stderr);
        assert!(!output.status.success(), "{line}: {output:?}");
        if [digits, key_line, &decimal, "hunter2"].iter().any(|secret| error.contains(secret)) {
            leaks.push(error.to_owned());
        }
    }
    assert!(leaks.is_empty(), "{leaks:#?}");
}
