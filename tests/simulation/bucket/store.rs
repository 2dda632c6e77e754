//! An object store that speaks the part of S3's protocol that the nodes use. It can execute
//! requests late, or never.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quipu::types::now_ms;
use quipu::types::text::time;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::kernel;

pub const URL: &str = "s3://acme";
/// The environment of each simulation.
pub const ENVIRONMENT: [(&str, &str); 6] = [
    ("AWS_ENDPOINT", "http://127.0.0.1:9000"),
    ("AWS_ALLOW_HTTP", "true"),
    ("AWS_ACCESS_KEY_ID", "test"),
    ("AWS_SECRET_ACCESS_KEY", "test"),
    ("AWS_REGION", "test"),
    ("NO_PROXY", "*"),
];

#[derive(Clone, Default)]
pub struct Store(Arc<Mutex<State>>);

#[derive(Default)]
pub struct State {
    /// The content of each object, and the time of its upload.
    pub objects: BTreeMap<String, (Bytes, i64)>,
    /// The chance of each request to fail, per thousand. A failed upload can still be executed, at
    /// once or later.
    pub failures: u64,
    /// The directory in which all uploads are refused: `logs` or `tails`.
    pub refused: Option<&'static str>,
    /// True to delay the response to the next listing of the directories, with which the cleaner
    /// begins to delete.
    pub delays_listing: bool,
    /// True to refuse reads of the objects of logs, as after a lifecycle rule has archived them.
    pub is_archived: bool,
    /// The last upload of the object `owner`.
    last_of_owner: Option<Request<Option<Bytes>>>,
    /// True to answer each deletion with an error.
    pub refuses_deletions: bool,
    /// True to flip a bit in the next upload of an object with records, as a faulty network card
    /// would.
    pub damages_upload: bool,
    /// The speed of each upload in bytes per second. 0 for no limit.
    pub upload_rate: u64,
    /// The time for which each request waits before the store reads it.
    pub pause: Option<Duration>,
    pub requests: u64,
    /// The number of uploads and deletions.
    pub changes: u64,
}

impl Store {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:9000").await.unwrap();
        let store = Self::default();
        let serving = store.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let store = serving.clone();
                let service = service_fn(move |request| store.clone().respond(request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        store
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Returns the paths that begin with a prefix. The objects of a log are ordered by offset.
    pub fn paths(&self, prefix: &str) -> Vec<String> {
        self.state().objects.keys().filter(|path| path.starts_with(prefix)).cloned().collect()
    }

    /// Flips a bit of an object. `per_mille` is its place in the object.
    pub fn damage(&self, path: &str, per_mille: u64) {
        let mut state = self.state();
        let (content, _) = state.objects.get_mut(path).unwrap();
        *content = with_flipped_bit(content, content.len() * per_mille as usize / 1_000);
    }

    /// Returns a function that delivers the last upload of the object `owner` once more, late.
    pub fn hold_upload_of_owner(&self) -> impl FnOnce() + use<> {
        let request = self.state().last_of_owner.clone().unwrap();
        let store = self.clone();
        move || drop(store.state().execute(&request))
    }

    async fn respond(
        self,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let pause = self.state().pause;
        if let Some(pause) = pause {
            sleep(pause).await;
        }
        let (head, body) = request.into_parts();
        let mut body = body.collect().await.map(http_body_util::Collected::to_bytes).ok();
        if let Some(bytes) = body.as_mut().filter(|bytes| bytes.len() > 10_000)
            && head.uri.path().contains("/logs/")
            && std::mem::take(&mut self.state().damages_upload)
        {
            *bytes = with_flipped_bit(bytes, bytes.len() / 2);
        }
        let bytes = body.as_ref().map_or(0, Bytes::len) as u64;
        let upload_ms = (1_000 * bytes).checked_div(self.state().upload_rate);
        if let Some(upload_ms) = upload_ms {
            sleep(Duration::from_millis(upload_ms)).await;
        }
        let request = Request::from_parts(head, body);
        let mut rng = kernel::rng();
        self.state().requests += 1;
        if request.method() == Method::PUT && request.uri().path().ends_with("/owner") {
            self.state().last_of_owner = Some(request.clone());
        }
        let failures = self.state().failures;
        if !rng.chance(failures) {
            let response = self.state().execute(&request);
            let lists_directories =
                request.uri().query().is_some_and(|query| query.contains("delimiter"));
            if lists_directories && std::mem::take(&mut self.state().delays_listing) {
                sleep(Duration::from_secs(15)).await;
            }
            return Ok(response);
        }
        if failures < 1000 && rng.chance(500) {
            let delay = Duration::from_millis(rng.below(2) * rng.below(10_000));
            tokio::spawn(async move {
                sleep(delay).await;
                self.state().execute(&request);
            });
        }
        Ok(response(503, "<Error><Message>Slow down</Message></Error>"))
    }
}

impl State {
    fn execute(&mut self, request: &Request<Option<Bytes>>) -> Response<Full<Bytes>> {
        let Some(body) = request.body() else { return response(400, "the upload is incomplete") };
        let path = request.uri().path().trim_start_matches("/acme").trim_start_matches('/');
        match *request.method() {
            Method::PUT if self.refused.is_some_and(|refused| path.starts_with(refused)) => {
                response(403, "")
            }
            Method::PUT if !has_signed_content(request, body) => {
                response(400, "the checksum differs")
            }
            // As with Object Lock.
            Method::PUT if !request.headers().contains_key("x-amz-checksum-sha256") => {
                response(400, "a checksum header is required")
            }
            Method::PUT if !self.meets_condition(path, request.headers()) => response(412, ""),
            Method::GET if self.is_archived && path.starts_with("logs/") => {
                response(403, "<Error><Message>Wrong storage class</Message></Error>")
            }
            Method::PUT => {
                self.changes += 1;
                self.objects.insert(path.to_owned(), (body.clone(), now_ms()));
                response(200, "")
            }
            Method::POST if self.refuses_deletions => response(403, ""),
            Method::POST => self.delete(std::str::from_utf8(body).unwrap()),
            _ if path.is_empty() => self.list(request.uri().query().unwrap()),
            _ => {
                self.get(path, request.headers().get("range").map(|range| range.to_str().unwrap()))
            }
        }
    }

    fn meets_condition(&self, path: &str, headers: &http::HeaderMap) -> bool {
        let tag = self.objects.get(path).map(|(content, _)| tag_of(content));
        match headers.get("if-match") {
            Some(expected) => tag.is_some_and(|tag| *expected == tag),
            None => tag.is_none() || !headers.contains_key("if-none-match"),
        }
    }

    fn get(&self, path: &str, range: Option<&str>) -> Response<Full<Bytes>> {
        let Some((content, _)) = self.objects.get(path) else { return response(404, "") };
        let Some((first, last)) =
            range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'))
        else {
            let mut whole = response(200, content.clone());
            whole.headers_mut().insert("etag", tag_of(content).parse().unwrap());
            return whole;
        };
        let range = first.parse().unwrap()..content.len().min(last.parse::<usize>().unwrap() + 1);
        if range.is_empty() {
            return response(416, "");
        }
        let mut partial = response(206, content.slice(range.clone()));
        let described = format!("bytes {}-{}/{}", range.start, range.end - 1, content.len());
        partial.headers_mut().insert("content-range", described.parse().unwrap());
        partial
    }

    fn list(&self, query: &str) -> Response<Full<Bytes>> {
        let prefix = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("prefix="))
            .unwrap_or_default()
            .replace("%2F", "/");
        let mut text = String::new();
        if query.contains("delimiter") {
            let below =
                self.objects.keys().filter_map(|path| path.strip_prefix(&prefix)?.split_once('/'));
            for directory in below.map(|(directory, _)| directory).collect::<BTreeSet<_>>() {
                write!(
                    text,
                    "<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"
                )
                .unwrap();
            }
            return response(200, format!("<ListBucketResult>{text}</ListBucketResult>"));
        }
        // Local directories list in no order.
        for (path, (content, time_ms)) in
            self.objects.iter().rev().filter(|(path, _)| path.starts_with(&prefix))
        {
            let (size, time) = (content.len(), time(*time_ms));
            write!(
                text,
                "<Contents><Key>{path}</Key><Size>{size}</Size><LastModified>{time}</\
                 LastModified></Contents>"
            )
            .unwrap();
        }
        response(200, format!("<ListBucketResult>{text}</ListBucketResult>"))
    }

    fn delete(&mut self, request: &str) -> Response<Full<Bytes>> {
        let mut text = String::new();
        for (path, _) in request.split("<Key>").filter_map(|rest| rest.split_once("</Key>")) {
            self.changes += 1;
            self.objects.remove(path);
            write!(text, "<Deleted><Key>{path}</Key></Deleted>").unwrap();
        }
        response(200, format!("<DeleteResult>{text}</DeleteResult>"))
    }
}

fn tag_of(content: &[u8]) -> String {
    format!("\"{}\"", crc32fast::hash(content))
}

fn with_flipped_bit(bytes: &[u8], position: usize) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[position] ^= 1;
    bytes.into()
}

/// Returns false if the signature of a request covers another content. As in S3, a client can leave
/// the content unsigned.
fn has_signed_content<T>(request: &Request<T>, body: &[u8]) -> bool {
    let signed = request.headers()["x-amz-content-sha256"].to_str().unwrap();
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, body);
    let digits: Vec<_> = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    signed == "UNSIGNED-PAYLOAD" || signed == digits.concat()
}

fn response(status: u16, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let body = body.into();
    let response = Response::builder()
        .status(status)
        .header("etag", "\"0\"")
        .header("content-length", body.len());
    response.header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT").body(Full::new(body)).unwrap()
}
