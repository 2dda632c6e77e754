//! The audit log: one line with the log target `audit` for each administrative change and each
//! refusal.
//!
//! Any client can cause refusals at any rate, and a line for each of them would fill the disk. So a
//! node logs the first of equal refusals at once, and the number of the others at the end of the
//! minute. The number of different lines in a minute has a limit, too. Changes that fail are
//! limited in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::stream::BytesList;
use quipu_protocol::proto::{DESCRIPTORS, UnaryRequest};
use quipu_protocol::types::secret;
use serde_json::{Map, Value as Json, json};
use tokio::time::sleep;

use crate::error::detail::{VALUE_BYTES_MAX, shorten};
use crate::outbound::endpoint::Endpoint;
use crate::topic_settings::Setting;
use crate::{Clients, Error};

/// The time for which equal events are counted.
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of different events in a window: of all users together, and again of all clients
/// without a login.
const EVENTS_MAX: usize = 100;
/// Maximum number of different events of one user or address in a window.
const EVENTS_OF_CLIENT_MAX: usize = 20;
/// Maximum length of a text in a logged request, in bytes. The texts in lists and maps are shorter.
const TEXT_BYTES_MAX: usize = 4 << 10;
/// Maximum number of logged items of a list or a map, apart from the settings of topics. A user has
/// at most so many permissions.
const ITEMS_MAX: usize = 100;
/// The fields of requests that name their object, the most important one first.
const OBJECT_FIELDS: [&str; 8] = [
    "/name",
    "/group",
    "/filter/group",
    "/topic",
    "/exchange/name",
    "/binding/source",
    "/id",
    "/node_id",
];

/// The client that an event is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Actor {
    /// Empty if the client has not logged in.
    pub user: String,
    /// The token or the external identity that the client has shown.
    pub login: String,
    /// The person or service that the issuer of a token names. Empty for other logins.
    pub subject: String,
    pub address: IpAddr,
}

/// The events of the current window.
#[derive(Debug, Default)]
pub struct AuditLog {
    of_users: Mutex<Window>,
    /// Separate, so that a flood from outside cannot hide the refusals of users.
    of_strangers: Mutex<Window>,
}

/// A change in progress. It is logged when it is dropped, so also if its client cancels the call.
#[derive(Debug)]
pub struct Change {
    clients: Arc<Clients>,
    event: Event,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Event {
    actor: Actor,
    method: &'static str,
    object: String,
    /// The request of a change, as JSON.
    request: String,
    outcome: Outcome,
    reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Done,
    /// The client has no valid login, or lacks a permission.
    Refused,
    Failed,
    /// The change may have been applied.
    Unknown,
}

#[derive(Debug, Default)]
struct Window {
    /// The events that have a line, with the number of their repetitions.
    repetitions: BTreeMap<Event, u64>,
    /// The number of events without a line, by user or address. The empty name stands for all
    /// further clients.
    omitted: BTreeMap<String, u64>,
}

impl Actor {
    /// Returns a client that has shown no credential.
    pub fn at(address: IpAddr) -> Self {
        Self { user: String::new(), login: String::new(), subject: String::new(), address }
    }

    /// Returns the name of the user, or else the address.
    pub(crate) fn client(&self) -> String {
        if self.user.is_empty() { self.address.to_string() } else { self.user.clone() }
    }

    fn is_same_client(&self, other: &Self) -> bool {
        self.user == other.user && (!self.user.is_empty() || self.address == other.address)
    }
}

impl AuditLog {
    /// Logs that a client may not make a call. `object` is the topic or group, or empty.
    pub fn refuse(&self, actor: Actor, method: &'static str, object: &str, reason: String) {
        let object = object.to_owned();
        self.note(Event {
            actor,
            method,
            object,
            request: String::new(),
            outcome: Outcome::Refused,
            reason,
        });
    }

    /// Logs the repetitions of the current window, and begins the next window.
    pub fn flush(&self) {
        for window in [&self.of_users, &self.of_strangers] {
            let window =
                std::mem::take(&mut *window.lock().expect("no thread panics with the lock"));
            let repeated = window.repetitions.iter().filter(|(_, count)| **count > 0);
            repeated.for_each(|(event, count)| event.log(*count));
            for (client, count) in &window.omitted {
                tracing::warn!(
                    target: "audit",
                    client,
                    count,
                    "too many different refusals and failures to log"
                );
            }
        }
    }

    /// Logs a refusal or a failure, unless the current window has an equal event or is at its
    /// limit. Then the event is only counted, and `flush` logs the count.
    fn note(&self, mut event: Event) {
        // Clients choose these texts, and the window keeps the event in memory until its end.
        for text in [
            &mut event.actor.login,
            &mut event.actor.subject,
            &mut event.object,
            &mut event.request,
            &mut event.reason,
        ] {
            *text = shorten(std::mem::take(text), VALUE_BYTES_MAX);
        }
        let window = if event.actor.user.is_empty() { &self.of_strangers } else { &self.of_users };
        if window.lock().expect("no thread panics with the lock").add(&event) {
            event.log(1);
        }
    }
}

/// Ends the windows of a node's audit log. Runs forever.
pub async fn flush_regularly(clients: Arc<Clients>) {
    loop {
        sleep(WINDOW).await;
        clients.audit.flush();
    }
}

impl Window {
    /// Counts an event. Returns true if the event gets a line now.
    fn add(&mut self, event: &Event) -> bool {
        if let Some(count) = self.repetitions.get_mut(event) {
            *count += 1;
            return false;
        }
        let of_client =
            self.repetitions.keys().filter(|known| known.actor.is_same_client(&event.actor));
        if self.repetitions.len() < EVENTS_MAX && of_client.count() < EVENTS_OF_CLIENT_MAX {
            self.repetitions.insert(event.clone(), 0);
            return true;
        }
        let has_space =
            |client: &String| self.omitted.len() < EVENTS_MAX || self.omitted.contains_key(client);
        let client = Some(event.actor.client()).filter(has_space).unwrap_or_default();
        *self.omitted.entry(client).or_default() += 1;
        false
    }
}

impl Event {
    /// Writes the line of the event, without its empty fields. `count` is the number of equal
    /// events that the line stands for.
    fn log(&self, count: u64) {
        fn present(text: &str) -> Option<&str> {
            Some(text).filter(|text| !text.is_empty())
        }
        let outcome = format!("{:?}", self.outcome).to_lowercase();
        tracing::info!(
            target: "audit",
            outcome,
            user = present(&self.actor.user),
            login = present(&self.actor.login),
            subject = present(&self.actor.subject),
            address = %self.actor.address,
            method = self.method,
            // A user can give a token where a name belongs.
            object = present(&secret::hide(&self.object)),
            // JSON has no line breaks, so a client cannot forge a line.
            request = present(&self.request).map(tracing::field::display),
            reason = present(&secret::hide(&self.reason)),
            count,
        );
    }
}

impl Change {
    /// Begins the event of a request that its client may send. Returns `None` if the request only
    /// asks what would happen.
    pub(crate) fn begin<Q: UnaryRequest>(
        clients: &Arc<Clients>,
        actor: Actor,
        method: &'static str,
        request: &Q,
    ) -> Option<Self> {
        let encoded = BytesList::encode(request.clone(), None);
        Self::begin_encoded(clients, actor, method, Q::METHOD.descriptor().input(), encoded)
    }

    /// The body of [`Self::begin`], which is compiled only once for all types of requests.
    fn begin_encoded(
        clients: &Arc<Clients>,
        actor: Actor,
        method: &'static str,
        kind: MessageDescriptor,
        encoded: BytesList,
    ) -> Option<Self> {
        let message = DynamicMessage::decode(kind, encoded);
        let request = message.as_ref().map_or_default(fields_of);
        if request["validate_only"] == true || request["action"] == "REBALANCE_ACTION_DESCRIBE" {
            return None;
        }
        let object = OBJECT_FIELDS.iter().find_map(|field| request.pointer(field));
        let object =
            object.map(|name| name.as_str().map_or_else(|| name.to_string(), str::to_owned));
        let event = Event {
            actor,
            method,
            object: shorten(object.unwrap_or_default(), VALUE_BYTES_MAX),
            request: request.to_string(),
            outcome: Outcome::Unknown,
            reason: "the client has cancelled the call, or the node has stopped".to_owned(),
        };
        Some(Self { clients: clients.clone(), event })
    }

    /// Logs a change with its result, if the change has an entry. Returns the same result.
    pub fn end<T>(change: Option<Self>, result: Result<T, Error>) -> Result<T, Error> {
        if let Some(mut change) = change {
            change.set_outcome(result.as_ref().err());
        }
        result
    }

    fn set_outcome(&mut self, error: Option<&Error>) {
        self.event.outcome = match error.map(Error::effect) {
            None => Outcome::Done,
            Some(Effect::Unknown) => Outcome::Unknown,
            Some(_) => Outcome::Failed,
        };
        self.event.reason = error.map_or_default(|error| error.detail().message);
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        match self.event.outcome {
            // A limit would let a user hide a change behind a flood.
            Outcome::Done | Outcome::Unknown => self.event.log(1),
            Outcome::Failed | Outcome::Refused => self.clients.audit.note(self.event.clone()),
        }
    }
}

/// Returns the fields of a message that are set, without secrets.
///
/// Each value is shortened by itself. If the whole request were shortened, a client could hide a
/// change behind padding.
fn fields_of(message: &DynamicMessage) -> Json {
    let secret = DESCRIPTORS
        .get_extension_by_name("quipu.v1.secret")
        .expect("access.proto declares the option");
    let mut fields = Map::new();
    for (field, value) in message.fields() {
        if !field.options().has_extension(&secret) {
            fields.insert(field.name().to_owned(), json_of(&field, value, TEXT_BYTES_MAX));
            continue;
        }
        fields.insert(field.name().to_owned(), json!("hidden"));
        if field.full_name() == "quipu.v1.Webhook.url"
            && let Some(Ok(endpoint)) = value.as_str().map(Endpoint::parse)
        {
            fields.insert("host".to_owned(), json!(endpoint.authority));
        }
    }
    Json::Object(fields)
}

/// Converts the value of a field to JSON for the log. Shortens a text to `text_bytes_max`, and the
/// texts in lists and maps to `VALUE_BYTES_MAX`. Items that `ItemLimit` does not admit are only
/// counted.
fn json_of(field: &FieldDescriptor, value: &Value, text_bytes_max: usize) -> Json {
    match (value, field.kind()) {
        (Value::Bool(value), _) => json!(value),
        (Value::I32(number), _) => json!(number),
        (Value::I64(number), _) => json!(number),
        (Value::U32(number), _) => json!(number),
        (Value::U64(number), _) => json!(number),
        (Value::String(text), _) => json!(secret::hide(&shorten(text.clone(), text_bytes_max))),
        (Value::EnumNumber(number), Kind::Enum(kind)) => {
            kind.get_value(*number).map_or(json!(number), |value| json!(value.name()))
        }
        (Value::Message(message), _) => fields_of(message),
        (Value::List(items), _) => {
            let mut limit = ItemLimit::default();
            let kept = items.iter().filter(|item| limit.admits(item.as_str().unwrap_or_default()));
            let mut kept: Vec<_> = kept.map(|item| json_of(field, item, VALUE_BYTES_MAX)).collect();
            kept.extend(limit.omitted().map(|count| json!(format!("and {count} more"))));
            Json::Array(kept)
        }
        (Value::Map(entries), _) => {
            let sorted: BTreeMap<_, _> = entries
                .iter()
                .map(|(key, value)| (key.as_str().unwrap_or_default(), value))
                .collect();
            let mut limit = ItemLimit::default();
            let mut kept = Map::new();
            for (key, value) in sorted.into_iter().filter(|(key, _)| limit.admits(key)) {
                kept.insert(
                    shorten(key.to_owned(), VALUE_BYTES_MAX),
                    json_of(field, value, VALUE_BYTES_MAX),
                );
            }
            kept.extend(limit.omitted().map(|count| ("and more".to_owned(), json!(count))));
            Json::Object(kept)
        }
        // The bytes in requests are hashes of tokens.
        _ => json!("hidden"),
    }
}

/// Chooses the items of a list or a map that are logged.
#[derive(Default)]
struct ItemLimit<'a> {
    settings: BTreeSet<&'a str>,
    others: usize,
}

impl<'a> ItemLimit<'a> {
    /// Returns true for the first items, and for the name of each setting that has an effect.
    fn admits(&mut self, name: &'a str) -> bool {
        let is_setting = Setting::named(name).is_some() || name == REDRIVE_POLICY_KEY;
        if is_setting && self.settings.insert(name) {
            return true;
        }
        self.others += 1;
        self.others <= ITEMS_MAX
    }

    fn omitted(&self) -> Option<usize> {
        self.others.checked_sub(ITEMS_MAX).filter(|count| *count > 0)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quipu_protocol::proto::v1::{AlterGroupRequest, AlterTopicRequest, Webhook};

    use super::*;

    fn refusal(address: u32, object: usize) -> Event {
        Event {
            actor: Actor::at(IpAddr::V4(address.into())),
            method: "LogService/Fetch",
            object: object.to_string(),
            request: String::new(),
            outcome: Outcome::Refused,
            reason: String::new(),
        }
    }

    #[test]
    fn a_flood_has_few_lines_and_is_counted_completely() {
        let mut window = Window::default();
        let mut lines = |events: &mut dyn Iterator<Item = Event>| {
            events.filter(|event| window.add(event)).count()
        };
        assert_eq!(lines(&mut (0..1_000).map(|_| refusal(1, 0))), 1);
        assert_eq!(lines(&mut (0..1_000).map(|object| refusal(2, object))), EVENTS_OF_CLIENT_MAX);
        let left = EVENTS_MAX - EVENTS_OF_CLIENT_MAX - 1;
        assert_eq!(lines(&mut (3..1_003).map(|address| refusal(address, 0))), left);
        assert_eq!(window.omitted.len(), EVENTS_MAX + 1);
        let counted: u64 = window.repetitions.values().chain(window.omitted.values()).sum();
        assert_eq!(counted + EVENTS_MAX as u64, 3_000);
    }

    #[test]
    fn padding_hides_no_setting() {
        let tags = (0..1_000).map(|n| (format!("a.{n}{}", "x".repeat(500)), "x".repeat(500)));
        let mut request = AlterTopicRequest { set: tags.collect(), ..Default::default() };
        request.reset = request.set.keys().cloned().chain(["retention.bytes".to_owned()]).collect();
        request.set.insert("retention.ms".to_owned(), "1".to_owned());
        let kind = AlterTopicRequest::METHOD.descriptor().input();
        let shown = fields_of(&DynamicMessage::decode(kind, &*request.encode_to_vec()).unwrap());
        assert_eq!(shown["set"]["retention.ms"], "1");
        assert_eq!(shown["reset"][ITEMS_MAX], "retention.bytes");
        assert!(shown.to_string().len() < 100_000);
    }

    #[test]
    fn a_token_in_the_place_of_a_name_is_hidden() {
        let group = format!("quipu_bob_{}", "0123456789abcdef".repeat(4));
        let request = AlterGroupRequest { group, ..Default::default() };
        let kind = AlterGroupRequest::METHOD.descriptor().input();
        let shown = fields_of(&DynamicMessage::decode(kind, &*request.encode_to_vec()).unwrap());
        assert_eq!(shown, json!({"group": "quipu_bob_***"}));
    }

    #[test]
    fn a_request_is_shown_without_its_secrets() {
        let url = Some("https://example.org/secret".to_owned());
        let webhook = Webhook {
            url,
            secrets: vec!["whsec_secret".to_owned()],
            concurrency: 2,
            timeout_ms: 0,
        };
        let request = AlterGroupRequest {
            group: "mails".to_owned(),
            webhook: Some(webhook),
            ..Default::default()
        };
        let kind = AlterGroupRequest::METHOD.descriptor().input();
        let shown = fields_of(&DynamicMessage::decode(kind, &*request.encode_to_vec()).unwrap());
        let webhook =
            json!({"url": "hidden", "host": "example.org", "secrets": "hidden", "concurrency": 2});
        assert_eq!(shown, json!({"group": "mails", "webhook": webhook}));
    }
}
