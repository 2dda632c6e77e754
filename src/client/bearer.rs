//! The token of a client, which another program may renew in its file. The time is an argument.

use std::time::{Duration, Instant};

use quipu_protocol::tls::Token;
use tonic::metadata::{Ascii, MetadataValue};

/// Age up to which the file of a token is not read again.
const FRESH: Duration = Duration::from_secs(1);

/// A value of the header `authorization`. Its `Debug` hides the token.
pub(super) type Authorization = MetadataValue<Ascii>;

/// The token of a client.
#[derive(Debug)]
pub(super) struct Bearer {
    token: Token,
    value: Authorization,
    read_at: Instant,
    /// The time for which the client waits for the successor of a refused token.
    renewal_timeout: Duration,
    /// True once a call has succeeded. Before that, a refusal is a mistake in the configuration.
    was_accepted: bool,
    /// The time of the first refusal of `value` since the last success.
    refused_since: Option<Instant>,
}

impl Bearer {
    pub(super) fn new(token: &Token, renewal_timeout: Duration, now: Instant) -> Self {
        let token = token.renewed().unwrap_or_else(|| token.clone());
        Self {
            value: authorization(&token),
            token,
            read_at: now,
            renewal_timeout,
            was_accepted: false,
            refused_since: None,
        }
    }

    /// Returns the header for the next call.
    pub(super) fn value(&mut self, now: Instant) -> Authorization {
        if now >= self.read_at + FRESH {
            self.read(now);
        }
        self.value.clone()
    }

    /// Notes that a call has succeeded.
    pub(super) fn on_accepted(&mut self) {
        self.was_accepted = true;
        self.refused_since = None;
    }

    /// Handles the refusal of the token `sent`. Returns true if the call should be repeated,
    /// because the file has another token, or may soon have one.
    pub(super) fn on_refused(&mut self, sent: &Authorization, now: Instant) -> bool {
        self.read(now);
        if self.value != *sent {
            return true;
        }
        let waited = now.saturating_duration_since(*self.refused_since.get_or_insert(now));
        self.was_accepted && self.token.has_file() && waited < self.renewal_timeout
    }

    fn read(&mut self, now: Instant) {
        self.read_at = now;
        if let Some(token) = self.token.renewed()
            && token != self.token
        {
            self.value = authorization(&token);
            self.token = token;
            self.refused_since = None;
        }
    }
}

fn authorization(token: &Token) -> Authorization {
    let value = MetadataValue::try_from(format!("Bearer {}", token.reveal()));
    let mut value = value.expect("a token is ASCII");
    value.set_sensitive(true);
    value
}
