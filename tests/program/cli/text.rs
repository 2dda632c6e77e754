//! The text of clients stays text in every format that Quipu writes.
//!
//! Each format is read back by code that the program does not share: a library, Bash, or a few
//! lines here.

use std::io::{self, Read as _, Seek as _};
use std::net::SocketAddr;

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use quipu::client::{ProducerConfig, ProducerRecord};
use quipu::telemetry::tracing::{Log, LogFormat, subscriber};
use quipu::telemetry::{CollectedMetric, Metrics, Read};
use quipu_testing::{Cluster, command, http1, program, temp_dir};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::command::{out, text};
use super::confirmation::on_terminal;
use super::support::{quipu, stderr, stdout};

/// What has a meaning in one of the formats. NUL is missing, because no argument can contain it.
const HOSTILE: &[&str] = &[
    "-", "--help", " ", "  ", "'", "\"", "\\", "`id`", "$HOME", "$(id)", ";", "!", "*", "#", "~",
    "{name}", "%41", "+", "=", ",", "&amp;", "<a>", "]]>", "\n", "\r\n", "\t", "\x1b[2J", "\x07",
    "\x7f", "\u{85}", "\u{9b}", "\u{2028}", "\u{202e}", "\u{ffff}", "ä", "🦙",
];
const RANDOM_TEXTS: usize = 12;

#[tokio::test(flavor = "multi_thread")]
async fn hostile_texts_are_read_back_from_every_format() {
    let nodes = Cluster::start_with(1, |node| node.set("--webhook-allow=loopback")).await;
    nodes.create_topic(1, 1).await;
    let endpoint = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", endpoint.local_addr().unwrap());
    let webhook = format!("--webhook={url}");
    nodes.run(&["queue", "create", "hooks", "--topic=orders", "--from=earliest", &webhook]);
    nodes.run(&["queue", "create", "jobs"]);
    let producer = nodes.client().producer(ProducerConfig::new("orders")).await.unwrap();

    let part = prop_oneof![4 => prop::sample::select(HOSTILE).prop_map(String::from), 1 => "[^\0]"];
    let texts = prop::collection::vec(part, 1..8).prop_map(|parts| parts.concat());
    let mut runner = TestRunner::default();
    let mut samples = vec![HOSTILE.concat()];
    samples.extend((0..RANDOM_TEXTS).map(|_| texts.new_tree(&mut runner).unwrap().current()));
    for sample in &samples {
        println!("trying {sample:?}");
        let bytes = Some(sample.as_bytes());
        let record = ProducerRecord { key: bytes, value: bytes, ..ProducerRecord::default() };
        producer.send(&record).await.unwrap().await.unwrap();
        check_records(&nodes, sample).await;
        check_headers(&endpoint, sample).await;
        check_errors(&nodes, sample);
        check_command(sample);
        check_xml(nodes.servers()[0].parse().unwrap(), sample).await;
        check_metrics(sample);
        check_logs(sample);
    }
}

/// Checks each format of `consume` for the last record.
async fn check_records(nodes: &Cluster, sample: &str) {
    let consume = |format| nodes.try_run(&["consume", "orders", "--last", "1", "-o", format]);
    assert_eq!(out(&consume("raw")), format!("{sample}\n"));
    assert_eq!(out(&consume("%k|%v")), format!("{sample}|{sample}"));

    let json: Value = serde_json::from_str(only_line(out(&consume("json")))).unwrap();
    assert_eq!((&json["key"], &json["value"]), (&json!(sample), &json!(sample)));

    let table = consume("table");
    let cells: Vec<_> = out(&table).strip_suffix('\n').unwrap().split('\t').collect();
    assert_eq!(cells[2..], [shown(sample), shown(sample)]);

    let args = ["consume", "orders", "--last", "1"];
    let screen = stdout(&on_terminal(&nodes.servers()[0], &args, "").await).replace("\r\n", "\n");
    let expected: Vec<_> = sample.split(['\n', '\t']).map(shown).collect();
    let found: Vec<_> = screen.strip_suffix('\n').unwrap().split(['\n', '\t']).collect();
    assert_eq!(found, expected);
}

/// Receives the last record as a webhook, and checks the header with its key.
async fn check_headers(endpoint: &TcpListener, sample: &str) {
    let mut stream = BufReader::new(endpoint.accept().await.unwrap().0);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).await.unwrap() > 0, "{head}");
    }
    stream.read_exact(&mut vec![0; sample.len()]).await.unwrap();
    stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await.unwrap();
    let key = head.lines().find_map(|line| line.strip_prefix("quipu-key: ")).unwrap();
    let mut parts = key.split('%');
    let mut bytes = parts.next().unwrap().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
        bytes.extend(part[2..].bytes());
    }
    assert_eq!(text(&bytes), sample);
}

/// Checks errors that repeat the text: one of the server, and one of the command itself.
fn check_errors(nodes: &Cluster, sample: &str) {
    for args in [["transaction", "abort", "--", sample], ["group", "describe", "--", sample]] {
        let mut program = command(program());
        program.env("QUIPU_SERVER", &nodes.servers()[0]).args(args);
        let error = stderr(&program.output().unwrap());
        assert!(error.starts_with("error: "), "{error}");
        assert!(error.lines().skip(1).all(|line| line.starts_with("hint: ")), "{error}");
        assert!(!error.replace('\n', "").contains(is_hidden), "{error:?}");
    }
    for args in [&["errors", "--", sample][..], &["errors", &format!("--output={sample}")]] {
        let error = stderr(&quipu(args));
        assert!(!error.replace('\n', "").contains(is_hidden), "{error:?}");
    }
}

/// Pastes the command of an error into Bash, and checks the arguments that the program would get.
fn check_command(sample: &str) {
    let error = stderr(&quipu(&["consume", &format!("--group={sample}"), "--from=0"]));
    let pasted = error.lines().next().unwrap().split('`').nth(1).unwrap();
    let script = format!("quipu() {{ printf '%s\\0' \"$@\"; }}; {pasted}");
    let shell = command("bash").args(["-c", &script]).output().unwrap();
    let expected = if sample.starts_with('-') {
        vec!["group", "reset", "--from", "OFFSET", "--", sample]
    } else {
        vec!["group", "reset", sample, "--from", "OFFSET"]
    };
    assert_eq!(out(&shell).split_terminator('\0').collect::<Vec<_>>(), expected, "{pasted}");
}

/// Sends the text to SQS in forms, and reads it from the XML of a message, an error and a tag.
async fn check_xml(address: SocketAddr, sample: &str) {
    let call = async |form: String, element: &str| {
        let header = "Content-Type: application/x-www-form-urlencoded\r\nAuthorization: \
                      AWS4-HMAC-SHA256 Credential=shop/20260101/eu-1/sqs/aws4_request\r\n";
        let form = format!("Version=2012-11-05&QueueUrl=http://{address}/0/jobs&{form}");
        let request = http1::request("POST", "/", header, form.as_bytes());
        let body = http1::send(address, &request).await.body;
        let xml = roxmltree::Document::parse(&body).unwrap_or_else(|e| panic!("{e}: {body:?}"));
        let found = xml.descendants().find(|node| node.has_tag_name(element));
        found.unwrap_or_else(|| panic!("{body}")).text().unwrap_or_default().to_owned()
    };
    let encode = |text: &str| text.bytes().map(|byte| format!("%{byte:02x}")).collect::<String>();
    let is_xml = |c: &char| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..);
    let message: String = "m".chars().chain(sample.chars().filter(is_xml)).collect();
    call(format!("Action=SendMessage&MessageBody={}", encode(&message)), "MessageId").await;
    let receive = "Action=ReceiveMessage&WaitTimeSeconds=10&VisibilityTimeout=600";
    assert_eq!(call(receive.to_owned(), "Body").await, message);
    call(format!("Action={}", encode(sample)), "Message").await;
    call(format!("Action=TagQueue&Tag.1.Key=k&Tag.1.Value={}", encode(sample)), "RequestId").await;
    let tag: String = sample.chars().map(|c| if is_xml(&c) { c } else { '\u{fffd}' }).collect();
    assert_eq!(call("Action=ListQueueTags".to_owned(), "Value").await, tag);
}

fn check_metrics(sample: &str) {
    static TABLE: &[CollectedMetric<String>] = &[CollectedMetric::new(
        "quipu_sample",
        "A sample",
        Read::Gauges(&["id"], |id| vec![(vec![id.clone()], 1)]),
    )];
    let (metrics, source) = Metrics::new(TABLE);
    let id = sample.to_owned();
    source.set(move || id.clone());
    let page = metrics.text();
    let line = page.split('\n').find_map(|line| line.strip_prefix("quipu_sample{id=\"")).unwrap();
    let mut chars = line.chars();
    let mut label = String::new();
    loop {
        match chars.next().unwrap() {
            '"' => break,
            '\\' => label.push(match chars.next().unwrap() {
                'n' => '\n',
                c @ ('"' | '\\') => c,
                c => panic!("\\{c} is no escape of OpenMetrics"),
            }),
            c => label.push(c),
        }
    }
    assert_eq!((&*label, chars.as_str()), (sample, "} 1"));
}

fn check_logs(sample: &str) {
    let logged = |format| {
        let mut file = tempfile::tempfile().unwrap();
        let log = Log { level: "info".to_owned(), format };
        let subscriber = subscriber(&log, file.try_clone().unwrap()).unwrap();
        tracing::subscriber::with_default(subscriber, || tracing::warn!(id = %sample, "{sample}"));
        let mut lines = String::new();
        file.rewind().unwrap();
        file.read_to_string(&mut lines).unwrap();
        only_line(&lines).to_owned()
    };
    let json: Value = serde_json::from_str(&logged(LogFormat::Json)).unwrap();
    assert_eq!((&json["id"], &json["message"]), (&json!(sample), &json!(sample)));
    assert!(logged(LogFormat::Text).contains(" id="));
}

/// Checks that a text is one line that cannot control a terminal, and returns it without its end.
#[track_caller]
fn only_line(text: &str) -> &str {
    let line = text.strip_suffix('\n').unwrap();
    assert!(!line.contains(is_hidden), "{line:?}");
    line
}

fn is_hidden(c: char) -> bool {
    matches!(c, ..'\x20' | '\x7f'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns a text as a table shows it.
fn shown(text: &str) -> String {
    let show = |c: char| match c {
        '\n' => "\\n".to_owned(),
        '\r' => "\\r".to_owned(),
        '\t' => "\\t".to_owned(),
        c if is_hidden(c) => format!("\\u{{{:x}}}", u32::from(c)),
        c => c.to_string(),
    };
    text.chars().map(show).collect()
}

#[test]
fn a_command_finishes_although_nobody_reads_its_messages() {
    let dir = temp_dir();
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let mut keygen = command(program());
    let output = keygen.arg("keygen").arg(dir.path().join("tls")).stderr(writer).output().unwrap();
    assert!(out(&output).contains("ca.crt"));
}

#[test]
fn a_narrow_terminal_does_not_wrap_the_examples_of_the_help() {
    let help =
        command(program()).args(["consume", "--help"]).env("COLUMNS", "40").output().unwrap();
    let example = "\n  quipu consume orders --group billing --until-end -o json\n";
    assert!(out(&help).contains(example), "{}", out(&help));
    assert!(out(&help).lines().next().unwrap().len() <= 40, "{}", out(&help));
}
