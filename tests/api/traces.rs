//! Trace contexts of calls.

use std::io::{self, Write};
use std::sync::{Arc, Mutex, OnceLock};

use quipu::api::Limits;
use quipu::proto::v1::FetchRequest;
use quipu::telemetry::tracing::{Log, LogFormat};
use tonic::Request;

use crate::support::{Cluster, request};

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";

#[derive(Clone, Default)]
pub struct Lines(Arc<Mutex<Vec<u8>>>);

impl Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the log of this process, which is captured from the first call on.
pub fn lines() -> Lines {
    static LINES: OnceLock<Lines> = OnceLock::new();
    let start = || {
        let lines = Lines::default();
        let (level, writer) =
            ("off,quipu_grpc=debug,quipu_engine::telemetry=error".to_owned(), lines.clone());
        let log = Log { level, format: LogFormat::Json };
        let subscriber = quipu::telemetry::tracing::subscriber(&log, move || writer.clone());
        // With a filter, a test with TLS can come first. That must not fail tests without traces.
        drop(tracing::subscriber::set_global_default(subscriber.unwrap()));
        lines
    };
    LINES.get_or_init(start).clone()
}

/// Returns the method, the parent span and the status of all calls in the trace.
fn spans(lines: &Lines) -> Vec<(String, String, String)> {
    let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let of_trace =
        lines.filter(|line| line["span"]["trace_id"] == TRACE_ID && line["message"] == "answered");
    let word = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    of_trace
        .map(|line| {
            (word(&line["span"]["method"]), word(&line["span"]["parent_id"]), word(&line["status"]))
        })
        .collect()
}

fn traced<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let text = format!("00-{TRACE_ID}-b7ad6b7169203331-01");
    request.metadata_mut().insert("traceparent", text.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trace_includes_all_nodes_that_handle_a_call() {
    let lines = lines();
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let followers = cluster.followers("t", 0).await;
    let mut client = followers[0].client().await;
    client.produce(request("t", 0, 1)).await.unwrap();
    assert_eq!(spans(&lines), [], "a call without a trace context has no trace");
    client.produce(traced(request("t", 0, 1))).await.unwrap();
    let method = "quipu.v1.LogService/Produce".to_owned();
    let forwarded = spans(&lines);
    assert_eq!(forwarded.len(), 2, "both nodes must log the call: {forwarded:?}");
    assert!(forwarded.iter().all(|(of, _, status)| *of == method && status.is_empty()));
    assert_ne!(
        forwarded[0].1, forwarded[1].1,
        "the spans must have different parents: {forwarded:?}"
    );
    let fetch = FetchRequest { topic: "no/name".into(), ..FetchRequest::default() };
    client.fetch(traced(fetch)).await.unwrap_err();
    assert_eq!(spans(&lines)[2].2, "3", "INVALID_ARGUMENT");
    let mut bad = traced(request("t", 0, 1));
    bad.metadata_mut().insert("traceparent", "00-nonsense".parse().unwrap());
    client.produce(bad).await.unwrap();
    assert_eq!(spans(&lines).len(), 3);
}
