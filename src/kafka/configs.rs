//! DescribeConfigs, AlterConfigs and IncrementalAlterConfigs: the settings of
//! [`quipu_api::topic_settings`] under Kafka's names.

use std::collections::HashMap;

use quipu_api::Error;
use quipu_api::gate::{Gate, to};
use quipu_api::limits::BATCH_BYTES;
use quipu_api::topic_settings::{
    COMPRESSION_TYPE, MIN_IN_SYNC, SETTINGS, SNS_PREFIX, SQS_PREFIX, Setting, Settings, UNLIMITED,
    canonical_name, has_append_times, majority_of,
};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Topic, TopicConfig};
use quipu_protocol::batch::kafka::{Format, GZIP, LZ4, SNAPPY, Times, ZSTD};
use quipu_protocol::proto::v1::AlterTopicRequest;

use super::client::Client;
use super::codec::Uuid;
use super::error::{self, INVALID_REQUEST, Refusal};
use super::messages::admin::{
    AlterConfigsRequest, AlterConfigsResource, AlterConfigsResourceResponse, AlterConfigsResponse,
    AlterableConfig, DescribeConfigsRequest, DescribeConfigsResource,
    DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult,
    DescribeConfigsSynonym, IncrementalAlterConfigsRequest, ReplacedConfigs,
};
use super::{call, remove_repeated, share};

const TIMEOUT_MS: i32 = 10_000;

/// Types of things that have a configuration.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

/// Types of values.
const BOOLEAN: i8 = 1;
const STRING: i8 = 2;
const INT: i8 = 3;
const LONG: i8 = 5;
const DOUBLE: i8 = 6;
const LIST: i8 = 7;

/// Sources of a value.
const SET_FOR_TOPIC: i8 = 1;
const SET_FOR_BROKER: i8 = 4;
const DEFAULT: i8 = 5;
const SET_FOR_GROUP: i8 = 8;

/// Operations on a value.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// The settings of a topic that decide how Kafka clients get its records.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecordSettings {
    pub(super) times: Times,
    pub(super) is_compacted: bool,
    /// Kafka's number of the codec for all batches. `None` for the codec of each producer.
    codec: Option<u16>,
}

impl RecordSettings {
    /// Returns the settings of a topic, or the defaults if the topic was just deleted.
    pub(super) fn of(state: &State, topic_id: Uuid) -> Self {
        let Some(topic) = state.topic_with_root(topic_id.into()) else { return Self::default() };
        let value = |name| topic.settings.get(name).map(String::as_str);
        Self {
            times: if has_append_times(topic) { Times::OfLog } else { Times::OfProducer },
            is_compacted: topic.is_compacted(),
            codec: match value(COMPRESSION_TYPE) {
                Some("uncompressed") => Some(0),
                Some("gzip") => Some(GZIP),
                Some("snappy") => Some(SNAPPY),
                Some("lz4") => Some(LZ4),
                Some("zstd") => Some(ZSTD),
                _ => None,
            },
        }
    }

    /// Returns the format for a batch whose producer has used `producer_codec`.
    pub(super) fn format(self, producer_codec: u16, has_zstd: bool) -> Format {
        let codec = self.codec.unwrap_or(producer_codec);
        Format { codec: if codec == ZSTD && !has_zstd { 0 } else { codec }, times: self.times }
    }
}

/// Returns Kafka's type of a setting, which follows from its name.
fn type_of(name: &str) -> i8 {
    match (name, name.rsplit('.').next().unwrap_or_default()) {
        ("cleanup.policy", _) => LIST,
        _ if name.ends_with(".throttled.replicas") => LIST,
        _ if name.starts_with(SQS_PREFIX) || name.starts_with(SNS_PREFIX) => STRING,
        (
            "max.message.bytes"
            | "message.max.bytes"
            | "index.interval.bytes"
            | "segment.bytes"
            | "segment.index.bytes",
            _,
        )
        | (_, "level" | "replicas" | "partitions" | "limit") => INT,
        (_, "ms" | "bytes" | "messages") => LONG,
        (_, "enable" | "disable" | "preallocate") => BOOLEAN,
        (_, "ratio") => DOUBLE,
        _ => STRING,
    }
}

fn has_type(value: &str, kind: i8) -> bool {
    match kind {
        BOOLEAN => value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false"),
        INT | LONG => value.parse::<i64>().is_ok(),
        _ => true,
    }
}

/// Translates the configuration of a topic. Keys without a value keep their defaults.
///
/// # Errors
/// [`Error::InvalidConfig`].
pub(super) fn translate(
    configs: impl IntoIterator<Item = (String, Option<String>)>,
) -> Result<HashMap<String, String>, Error> {
    let mut translated = HashMap::new();
    for (name, value) in configs {
        let Some(value) = value else { continue };
        let expected = match Setting::named(&name) {
            None if !has_type(&value, type_of(&name)) => {
                "a value of the type that Kafka has for it"
            }
            // DescribeConfigs would not show the setting.
            Some(row) if !row.is_in_kafka => "a topic configuration of Kafka, like retention.ms",
            _ => {
                translated.insert(name, value);
                continue;
            }
        };
        return Err(Error::InvalidConfig { key: name, expected: expected.to_owned() });
    }
    Ok(translated)
}

/// Serves a DescribeConfigs request.
pub(super) async fn describe(
    client: Client,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let gate = &client.server.gate;
    let mut resources = request.resources;
    remove_repeated(&mut resources, |wanted| (wanted.resource_type, wanted.resource_name.clone()));
    let mut results = Vec::with_capacity(resources.len());
    for resource in resources {
        let DescribeConfigsResource { resource_type, resource_name, configuration_keys } = resource;
        let configs = match resource_type {
            TOPIC => {
                let defaults = &gate.limits().topic_defaults;
                let found = async {
                    client.caller.authorize::<to::Describe>(&resource_name).await?.lookup().await
                };
                found.await.map(|found| of_topic(found.topic(), defaults))
            }
            BROKER if is_broker(gate, &resource_name) => Ok(of_broker(&client)),
            BROKER => Err(Error::field("resource_name", "the id of a node, or empty")),
            GROUP => share::queue::settings(&client, &resource_name).await.map(of_group),
            _ => Err(Error::field("resource_type", "a topic, a broker or a group")),
        };
        let mut result =
            DescribeConfigsResult { resource_type, resource_name, ..Default::default() };
        match configs {
            Ok(mut configs) => {
                // A request without keys asks for all of them.
                if let Some(wanted) = &configuration_keys
                    && !wanted.is_empty()
                {
                    configs.retain(|config| wanted.contains(&config.name));
                }
                if request.include_synonyms {
                    for config in &mut configs {
                        let (name, value) = (config.name.clone(), config.value.clone());
                        config.synonyms.push(DescribeConfigsSynonym {
                            name,
                            value,
                            source: config.config_source,
                        });
                    }
                }
                if request.include_documentation {
                    for config in &mut configs {
                        let row = Setting::named(&config.name);
                        config.documentation = row.map(|row| row.help.to_owned());
                    }
                }
                result.configs = configs;
            }
            Err(error) => (result.error_code, result.error_message) = refusal(gate, &error),
        }
        results.push(result);
    }
    DescribeConfigsResponse { results, ..DescribeConfigsResponse::default() }
}

/// Returns true if a name stands for a node, or for all of them.
fn is_broker(gate: &Gate, name: &str) -> bool {
    name.is_empty() || gate.topology().nodes().iter().any(|node| node.id.to_string() == name)
}

fn refusal(gate: &Gate, error: &Error) -> (i16, Option<String>) {
    (error::code(gate, error), Some(error.to_string()))
}

fn entry(name: &str, value: String, config_source: i8) -> DescribeConfigsResourceResult {
    DescribeConfigsResourceResult {
        name: name.to_owned(),
        value: Some(value),
        config_source,
        config_type: type_of(name),
        ..DescribeConfigsResourceResult::default()
    }
}

/// Returns the configuration of a topic: the settings in effect, and the hints that tools have set.
pub(super) fn of_topic(
    topic: &Topic,
    defaults: &TopicConfig,
) -> Vec<DescribeConfigsResourceResult> {
    let mut configs = vec![entry(MIN_IN_SYNC, majority_of(topic).to_string(), DEFAULT)];
    let settings = Settings::in_effect(topic);
    let defaults = Settings::new(*defaults);
    configs.extend(SETTINGS.iter().filter(|row| row.is_in_kafka).map(|row| {
        let value = row.value(&settings);
        let is_set = settings.texts.contains_key(row.name) || value != row.value(&defaults);
        let source = if is_set { SET_FOR_TOPIC } else { DEFAULT };
        entry(row.name, value.replace(UNLIMITED, "-1"), source)
    }));
    for (name, value) in settings.texts.iter().filter(|(name, _)| Setting::named(name).is_none()) {
        configs.retain(|config| config.name != *name);
        configs.push(entry(name, value.clone(), SET_FOR_TOPIC));
    }
    configs.sort_by(|a, b| a.name.cmp(&b.name));
    configs
}

fn of_group(settings: Vec<(&str, String, bool)>) -> Vec<DescribeConfigsResourceResult> {
    let shown = settings.into_iter().map(|(name, value, is_set)| {
        entry(name, value, if is_set { SET_FOR_GROUP } else { DEFAULT })
    });
    shown.collect()
}

/// Returns what tools want to know about a node. It is read-only, because the nodes have
/// configuration files.
fn of_broker(client: &Client) -> Vec<DescribeConfigsResourceResult> {
    let creates_topics = client.server.config.creates_topics.to_string();
    let partitions = client.server.gate.limits().topic_partitions.to_string();
    let node = client.server.gate.topology();
    let defaults = &client.server.gate.limits().topic_defaults;
    let values = [
        ("auto.create.topics.enable", creates_topics),
        ("delete.topic.enable", "true".to_owned()),
        ("message.max.bytes", BATCH_BYTES.to_string()),
        ("num.partitions", partitions),
        ("default.replication.factor", node.replicas_of(0).unwrap_or(1).to_string()),
        ("log.retention.ms", defaults.retention_ms.map_or(-1, |ms| ms as i64).to_string()),
        (
            "log.retention.bytes",
            defaults.retention_bytes.map_or(-1, |bytes| bytes as i64).to_string(),
        ),
        ("log.cleanup.policy", "delete".to_owned()),
        ("log.message.timestamp.type", "CreateTime".to_owned()),
        ("compression.type", "producer".to_owned()),
        (
            "group.share.record.lock.duration.ms",
            client.server.config.share_lease.as_millis().to_string(),
        ),
    ];
    let values = values.into_iter().map(|(name, value)| DescribeConfigsResourceResult {
        read_only: true,
        ..entry(name, value, SET_FOR_BROKER)
    });
    values.collect()
}

/// Serves an AlterConfigs request. Keys that it does not name get their defaults.
pub(super) async fn replace(client: Client, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let mut responses = Vec::with_capacity(request.resources.len());
    for ReplacedConfigs { resource_type, resource_name, configs } in request.resources {
        let changes = |topic: &Topic| {
            let own = SETTINGS.iter().filter(|row| row.is_in_kafka).map(|row| row.name.to_owned());
            // DURABILITY: a tool cannot send back the settings that only Quipu has, because it does
            // not see them. Without `retention=consumed`, the topic would delete unread records.
            let stored = topic.settings.keys().filter(|name| Setting::named(name).is_none());
            let reset = own.chain(stored.cloned()).collect();
            let set = configs.into_iter().map(|config| (config.name, config.value));
            Ok(AlterTopicRequest { name: topic.name.clone(), set: translate(set)?, reset })
        };
        let resource = (resource_type, resource_name);
        responses.push(alter_resource(&client, resource, changes, request.validate_only).await);
    }
    AlterConfigsResponse { responses, ..AlterConfigsResponse::default() }
}

/// Serves an IncrementalAlterConfigs request.
pub(super) async fn alter(
    client: Client,
    request: IncrementalAlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut responses = Vec::with_capacity(request.resources.len());
    for AlterConfigsResource { resource_type, resource_name, configs } in request.resources {
        if resource_type != TOPIC {
            let altered =
                alter_other(&client, resource_type, &resource_name, configs, request.validate_only)
                    .await;
            let (error_code, error_message) = Refusal::fields(&altered);
            responses.push(AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type,
                resource_name,
            });
            continue;
        }
        let changes = |topic: &Topic| changes(topic, configs);
        let resource = (resource_type, resource_name);
        responses.push(alter_resource(&client, resource, changes, request.validate_only).await);
    }
    AlterConfigsResponse { responses, ..AlterConfigsResponse::default() }
}

/// Alters the configuration of a resource that is no topic.
async fn alter_other(
    client: &Client,
    resource_type: i8,
    name: &str,
    configs: Vec<AlterableConfig>,
    validate_only: bool,
) -> Result<(), Refusal> {
    // kafka-reassign-partitions removes the limits for replication, which no node has.
    let is_limit = |config: &AlterableConfig| {
        config.name.contains(".throttled.") || config.name.ends_with(".per.second")
    };
    if resource_type == BROKER
        && configs.iter().all(|config| config.config_operation == DELETE && is_limit(config))
    {
        return Ok(());
    }
    if resource_type != GROUP {
        return Err(Refusal::new(
            INVALID_REQUEST,
            "the resource must be a topic or a group: the configuration of a node is in its file",
        ));
    }
    let mut changes = Vec::new();
    for AlterableConfig { name, config_operation, value } in configs {
        match config_operation {
            SET => changes.push((name, value)),
            DELETE => changes.push((name, None)),
            _ => return Err(Refusal::new(INVALID_REQUEST, "no setting of a group is a list")),
        }
    }
    share::queue::alter_settings(client, name, changes, validate_only).await
}

/// Alters the configuration of a topic, which is a resource with a type and a name.
async fn alter_resource(
    client: &Client,
    (resource_type, resource_name): (i8, String),
    changes: impl FnOnce(&Topic) -> Result<AlterTopicRequest, Error>,
    validate_only: bool,
) -> AlterConfigsResourceResponse {
    let gate = &client.server.gate;
    let alter = async {
        if resource_type != TOPIC {
            let expected =
                "a topic: a node has its file, and a group needs IncrementalAlterConfigs";
            return Err(Error::field("resource_type", expected));
        }
        let topic = client.caller.authorize::<to::Manage>(&resource_name).await?;
        // The changes depend on the configuration that another node may have changed just now.
        let found = topic.lookup_newest().await?;
        let request = changes(found.topic())?;
        if validate_only {
            client.caller.validate_alter_topic(&request).await
        } else {
            client.caller.call(request, call(TIMEOUT_MS)).await.map(drop)
        }
    };
    let (error_code, error_message) = match alter.await {
        Ok(()) => (error::NONE, None),
        Err(error) => refusal(gate, &error),
    };
    AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
}

/// Translates the changes of a topic's keys.
fn changes(topic: &Topic, configs: Vec<AlterableConfig>) -> Result<AlterTopicRequest, Error> {
    let mut set = Vec::new();
    let mut reset = Vec::new();
    for AlterableConfig { name, config_operation, value } in configs {
        let row = Setting::named(&name);
        match config_operation {
            SET if value.is_none() => {
                return Err(Error::field("value", "given; DELETE restores a default"));
            }
            SET => set.push((name, value)),
            DELETE if row.is_some_and(|row| row.is_in_kafka) => reset.push(name),
            DELETE if row.is_none() && topic.settings.contains_key(&name) => reset.push(name),
            // MirrorMaker deletes all keys that have their defaults in its source.
            DELETE => {}
            APPEND | SUBTRACT if type_of(canonical_name(&name)) != LIST => {
                let expected = "set or deleted as a whole, because it is no list".to_owned();
                return Err(Error::InvalidConfig { key: name, expected });
            }
            APPEND | SUBTRACT => {
                let known =
                    topic.settings.get(canonical_name(&name)).map_or("delete", String::as_str);
                let changed = changed_list(known, &value.unwrap_or_default(), config_operation);
                set.push((name, Some(changed)));
            }
            _ => return Err(Error::field("config_operation", "0 to 3")),
        }
    }
    Ok(AlterTopicRequest { name: topic.name.clone(), set: translate(set)?, reset })
}

/// Adds elements to a list with commas, or removes them.
fn changed_list(known: &str, elements: &str, operation: i8) -> String {
    let elements = || elements.split(',').filter(|element| !element.is_empty());
    let kept = known.split(',').filter(|known| elements().all(|element| element != *known));
    let mut list: Vec<&str> = kept.collect();
    if operation == APPEND {
        list.extend(elements());
    }
    list.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(name: &str, value: &str) -> Result<HashMap<String, String>, Error> {
        translate([(name.to_owned(), Some(value.to_owned()))])
    }

    #[test]
    fn the_configuration_of_a_topic_is_translated() {
        for (name, value) in [("durability", "memory"), ("segment.ms", "soon")] {
            assert!(matches!(translated(name, value), Err(Error::InvalidConfig { .. })));
        }
    }

    #[test]
    fn elements_of_a_list_are_added_and_removed() {
        assert_eq!(changed_list("delete", "compact", APPEND), "delete,compact");
        assert_eq!(changed_list("delete,compact", "delete", SUBTRACT), "compact");
        assert_eq!(changed_list("delete", "delete", APPEND), "delete");
    }
}
