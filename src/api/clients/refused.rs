//! The calls that clients may not make, for `quipu doctor`.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quipu_protocol::proto::v1 as api;

use crate::Error;
use crate::error::detail::{VALUE_BYTES_MAX, shorten};

/// Maximum number of different calls.
const CALLS_MAX: usize = 1_000;
/// Time after which a call is forgotten.
const AGE_MAX: Duration = Duration::from_secs(60 * 60);

/// The calls of the last hour that were refused, or will be refused once the cluster requires TLS.
#[derive(Debug, Default)]
pub struct RefusedCalls(Mutex<HashMap<Key, Refused>>);

/// The client, the name of the call and the message of the error.
type Key = (String, &'static str, String);

#[derive(Debug)]
struct Refused {
    error: api::ErrorDetail,
    is_accepted: bool,
    count: u64,
    last: Instant,
}

impl RefusedCalls {
    /// Notes a call. `is_accepted` is true if the node serves the call despite the error, because
    /// TLS is still optional.
    pub(crate) fn note(
        &self,
        client: String,
        method: &'static str,
        error: &Error,
        is_accepted: bool,
    ) {
        let error = error.detail();
        let client = shorten(client, VALUE_BYTES_MAX);
        let mut calls = self.0.lock().expect("no thread panics with the lock");
        let key = (client, method, error.message.clone());
        if !calls.contains_key(&key) && calls.len() >= CALLS_MAX {
            let oldest = calls.iter().min_by_key(|(_, call)| call.last).map(|(key, _)| key.clone());
            if let Some(oldest) = oldest {
                calls.remove(&oldest);
            }
        }
        let last = Instant::now();
        let call = calls.entry(key).or_insert(Refused { error, is_accepted, count: 0, last });
        call.count += 1;
        call.last = last;
    }

    /// Returns the calls of the last hour.
    pub(crate) fn list(&self) -> Vec<api::RefusedCall> {
        let mut calls = self.0.lock().expect("no thread panics with the lock");
        calls.retain(|_, call| call.last.elapsed() < AGE_MAX);
        let listed = calls.iter().map(|((client, method, _), call)| api::RefusedCall {
            client: client.clone(),
            method: (*method).to_owned(),
            error: Some(call.error.clone()),
            count: call.count,
            accepted: call.is_accepted,
        });
        listed.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_about_large_requests_are_small() {
        let calls = RefusedCalls::default();
        let long = "x".repeat(1 << 20);
        calls.note(long.clone(), "LogService/Fetch", &Error::UnknownTopic(long), false);
        let calls = calls.0.lock().unwrap();
        let ((client, _, message), call) = calls.iter().next().unwrap();
        let texts =
            [client, message, &call.error.message].into_iter().chain(call.error.metadata.values());
        let bytes: usize = texts.map(String::capacity).sum();
        assert!(bytes < 4_096, "the note takes {bytes} bytes");
    }

    #[test]
    fn equal_calls_are_counted_and_the_oldest_are_forgotten() {
        let calls = RefusedCalls::default();
        let note = |client: usize| {
            calls.note(client.to_string(), "LogService/Fetch", &Error::TlsRequired, true);
        };
        (0..CALLS_MAX).chain([1, CALLS_MAX]).for_each(note);
        let listed = calls.list();
        let count = |client: &str| listed.iter().find(|c| c.client == client).map(|c| c.count);
        assert_eq!((listed.len(), count("0"), count("1")), (CALLS_MAX, None, Some(2)));
    }
}
