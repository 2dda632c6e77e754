//! Output of consumer groups and queues.

use std::cmp::Reverse;
use std::collections::HashMap;

use quipu_protocol::proto::v1::{
    Binding, DeadLetterRoute, Declaration, ErrorDetail, Group, GroupMember, GroupMode, GroupOffset,
    GroupPartition, GroupSummary, MaxLength, OffsetReset, Subscription, WebhookSummary,
};
use quipu_protocol::types::now_ms;
use serde::Serialize;

use crate::ExitStatus;
use crate::api_message::ApiMessage;
use crate::exchange::binding_table;
use crate::output::{Format, Output, Table, count, duration, optional, or_dash, tell};

#[derive(Serialize)]
struct Described {
    #[serde(flatten)]
    group: ApiMessage,
    offsets: Vec<ApiMessage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    bindings: Vec<ApiMessage>,
}

#[derive(Serialize)]
struct Resets<'a> {
    group: &'a str,
    dry_run: bool,
    partitions: Vec<ApiMessage>,
}

#[derive(Serialize)]
struct Changed {
    #[serde(flatten)]
    group: ApiMessage,
    #[serde(skip_serializing_if = "Option::is_none")]
    secret: Option<String>,
}

/// Prints a group or a queue after a change, as JSON or as the line `text`. Adds the secret that
/// the command has generated.
pub(crate) fn changed(
    group: &Group,
    secret: Option<String>,
    text: &str,
    output: &mut Output,
) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&Changed { group: ApiMessage::of(group), secret });
    }
    output.line(text)?;
    secret.map_or(Ok(()), |secret| output.line(&format!("secret: {secret}  (shown only once)")))
}

pub(super) fn groups(groups: &[GroupSummary], output: &mut Output) -> anyhow::Result<()> {
    list(groups, ["GROUP", "MEMBERS"], output, |group| match group.mode() {
        GroupMode::Link => "link".to_owned(),
        _ => group.member_count.to_string(),
    })
}

pub(crate) fn queues(queues: &[GroupSummary], output: &mut Output) -> anyhow::Result<()> {
    list(queues, ["QUEUE", "KEYED"], output, |queue| {
        if queue.mode() == GroupMode::KeyedQueue { "yes" } else { "no" }.to_owned()
    })
}

/// Prints groups or queues. Their tables differ only in the first two columns.
fn list(
    groups: &[GroupSummary],
    headings: [&str; 2],
    output: &mut Output,
    second_column: impl Fn(&GroupSummary) -> String,
) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(groups));
    }
    let mut table = Table::new(&[headings[0], headings[1], "LAG", "BEHIND", "TOPICS"]);
    for group in groups {
        let bound = if group.lag_is_lower_bound { ">=" } else { "" };
        table.push(vec![
            group.name.clone(),
            second_column(group),
            optional(group.lag.map(|lag| format!("{bound}{lag}"))),
            optional(group.lag_ms.map(|ms| format!("{bound}{}", duration(ms)))),
            group.topics.join(", "),
        ]);
    }
    table.print(output, 0)
}

/// Prints a group or a queue with its offsets. The result is bad if some partitions have an error.
pub(super) fn described(
    group: &Group,
    offsets: &[GroupOffset],
    bindings: &[Binding],
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let status = exit_status(offsets.iter().any(|offset| offset.error.is_some()));
    if output.format == Format::Json {
        let offsets = ApiMessage::all(offsets);
        let bindings = ApiMessage::all(bindings);
        output.json(&Described { group: ApiMessage::of(group), offsets, bindings })?;
        return Ok(status);
    }
    let Group { name, generation, id, .. } = group;
    let mut settings = vec![format!("topics = {}", group.topics.join(", "))];
    if let Some(attempts) = group.max_attempts {
        let kind = if group.mode() == GroupMode::KeyedQueue { "keyed queue" } else { "queue" };
        let paused = if group.paused == Some(true) { ", paused" } else { "" };
        output.line(&format!("{name}  {kind}{paused}  {id}"))?;
        let attempts = if attempts == 0 { "no limit".to_owned() } else { attempts.to_string() };
        settings.push(format!("max attempts = {attempts}"));
    } else {
        let members = count(group.members.len() as u64, "member");
        output.line(&format!("{name}  {members}  generation {generation}  {id}"))?;
        settings.push(format!("session timeout = {}", duration(group.session_timeout_ms.into())));
    }
    settings.extend(delivery_settings(group));
    settings.extend(limits_and_routes(group));
    settings.extend(group.declaration.as_ref().map(declared));
    if let Some(timeout_ms) = group.processing_timeout_ms {
        let timeout = if timeout_ms == 0 { "off".to_owned() } else { duration(timeout_ms) };
        settings.push(format!("processing timeout of AMQP consumers = {timeout}"));
    }
    if group.idle_expiry_ms > 0 {
        settings.push(format!("idle expiry = {}", duration(group.idle_expiry_ms)));
    }
    for setting in settings {
        output.line(&format!("  {setting}"))?;
    }
    if !bindings.is_empty() {
        output.line("")?;
        binding_table(bindings).print(output, 0)?;
    }
    let is_queue = super::is_queue(group.mode());
    if !group.members.is_empty() {
        output.line("")?;
        let table = if is_queue { consumer_table } else { member_table };
        table(&group.members).print(output, 0)?;
    }
    output.line("")?;
    if is_queue {
        queue_table(offsets).print(output, 0)?;
    } else {
        offset_table(offsets, &group.partitions).print(output, 0)?;
    }
    for offset in offsets {
        let GroupOffset { topic, partition, error, .. } = offset;
        if offset.breaker_open() {
            output.line(&format!("the circuit breaker is open in {topic}/{partition}"))?;
        }
        warn(topic, *partition, error.as_ref());
    }
    if offsets.iter().any(|offset| offset.lag.is_none() && offset.error.is_none()) {
        output.line("the lag of a partition is unknown until a Kafka client commits there")?;
    }
    if offsets.iter().any(|offset| offset.missed_records > 0) {
        output.line("MISSED counts the records that were deleted before they were consumed")?;
    }
    Ok(status)
}

/// Describes the filters, the time to live, the circuit breaker and the webhook of a group.
fn delivery_settings(group: &Group) -> Vec<String> {
    let mut lines = Vec::new();
    for Subscription { topic, filter, ending, .. } in &group.subscriptions {
        if !filter.is_empty() {
            lines.push(format!("filter for {topic}: {}", filter.replace(char::is_control, " ")));
        }
        if *ending {
            lines.push(format!(
                "unsubscribed from {topic}; its earlier records are still delivered"
            ));
        }
    }
    if group.ttl_ms() > 0 {
        lines.push(format!("time to live = {}", duration(group.ttl_ms())));
    }
    if group.breaker_failures() > 0 {
        lines.push(format!(
            "circuit breaker = after {}",
            count(group.breaker_failures().into(), "failed record")
        ));
    }
    if let Some(WebhookSummary { host, secret_count, concurrency, timeout_ms }) = &group.webhook {
        let host = if host.is_empty() { "no URL in this cluster" } else { host };
        let timeout = duration((*timeout_ms).into());
        let secrets = count((*secret_count).into(), "secret");
        lines.push(format!(
            "webhook = {host}, {concurrency} at a time, timeout {timeout}, {secrets}"
        ));
    }
    lines
}

/// Describes the maximum length of a queue, and where its returned records and dead letters go.
fn limits_and_routes(queue: &Group) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(MaxLength { records, reject_new }) = queue.max_length {
        let overflow = if reject_new { "refuses new records" } else { "drops the oldest records" };
        lines.push(format!("max length = {records}, then {overflow}"));
    }
    if queue.returned_first() {
        lines.push("returned records come first".to_owned());
    }
    if let Some(DeadLetterRoute { exchange, routing_key }) = &queue.dead_letter_route {
        lines.push(match (exchange.is_empty(), routing_key) {
            (false, None) => format!("dead letters go to exchange {exchange}"),
            (false, Some(key)) => format!("dead letters go to exchange {exchange}, key {key:?}"),
            (true, Some(queue)) => format!("dead letters go to queue {queue}"),
            (true, None) => "dead letters go to the queue that their key names".to_owned(),
        });
    }
    lines
}

fn declared(declaration: &Declaration) -> String {
    let Declaration { virtual_host, name, exclusive, auto_delete, arguments, .. } = declaration;
    let mut line =
        format!("declared with AMQP as {name:?} in virtual host {}", virtual_host.escape_debug());
    if *exclusive {
        line += ", ends with its connection";
    }
    if *auto_delete {
        line += ", ends with its last consumer";
    }
    if arguments.contains_key("x-single-active-consumer") {
        line += ", one active consumer";
    }
    line
}

/// Returns a table of the consumers that a queue has through AMQP.
fn consumer_table(consumers: &[GroupMember]) -> Table {
    let mut table = Table::new(&["CONSUMER", "ADDRESS", "NODE"]);
    for GroupMember { client_id, address, node_id, .. } in consumers {
        table.push(vec![or_dash(client_id), or_dash(address), node_id.to_string()]);
    }
    table
}

/// Returns a table of the members. The one with the largest lag comes first.
fn member_table(members: &[GroupMember]) -> Table {
    let mut members: Vec<_> = members.iter().collect();
    members.sort_by_key(|member| Reverse(member.lag));
    let has_names = members.iter().any(|member| !member.instance_id.is_empty());
    let has_racks = members.iter().any(|member| !member.rack.is_empty());
    let mut headings = vec!["MEMBER", "CLIENT"];
    headings.extend(has_names.then_some("INSTANCE"));
    headings.extend(has_racks.then_some("RACK"));
    headings.extend(["ADDRESS", "NODE", "PARTITIONS", "LAG", "NO COMMIT FOR"]);
    let mut table = Table::new(&headings);
    for member in members {
        let stalled_ms = if member.stalled_since_ms > 0 {
            u64::try_from(now_ms() - member.stalled_since_ms).ok()
        } else {
            None
        };
        let mut row = vec![short(&member.member_id), or_dash(&member.client_id)];
        row.extend(has_names.then(|| or_dash(&member.instance_id)));
        row.extend(has_racks.then(|| or_dash(&member.rack)));
        row.extend([
            or_dash(&member.address),
            member.node_id.to_string(),
            member.partition_count.to_string(),
            optional(member.lag),
            or_dash(stalled_ms.map_or_default(duration)),
        ]);
        table.push(row);
    }
    table
}

fn offset_table(offsets: &[GroupOffset], partitions: &[GroupPartition]) -> Table {
    let mut targets = HashMap::new();
    for GroupPartition { topic, partition, member_id, target_member_id, .. } in partitions {
        if !target_member_id.is_empty() && target_member_id != member_id {
            targets.insert((topic, *partition), target_member_id);
        }
    }
    let headings = ["TOPIC", "PARTITION", "COMMITTED", "NEXT", "LAG", "BEHIND", "MISSED", "MEMBER"];
    let mut table = Table::new(&headings);
    for offset in offsets {
        let mut member = or_dash(short(&offset.member_id));
        if let Some(target) = targets.get(&(&offset.topic, offset.partition)) {
            member += &format!(", moving to {}", short(target));
        }
        let committed_offset =
            if offset.committed { known(offset, offset.next_offset) } else { None };
        table.push(vec![
            offset.topic.clone(),
            offset.partition.to_string(),
            optional(committed_offset),
            // The lag is unknown exactly where the next offset is.
            optional(offset.lag.and(Some(offset.next_offset))),
            optional(offset.lag),
            optional(offset.lag_ms.map(duration)),
            optional(known(offset, offset.missed_records)),
            member,
        ]);
    }
    table
}

fn queue_table(offsets: &[GroupOffset]) -> Table {
    let headings =
        ["TOPIC", "PARTITION", "LAG", "LEASED", "RETRYING", "DELAYED", "DEAD", "BEHIND", "MISSED"];
    let mut table = Table::new(&headings);
    for offset in offsets {
        table.push(vec![
            offset.topic.clone(),
            offset.partition.to_string(),
            optional(offset.lag),
            optional(offset.leased),
            optional(offset.retrying),
            optional(offset.delayed),
            optional(offset.dead_letters),
            optional(offset.lag_ms.map(duration)),
            optional(known(offset, offset.missed_records)),
        ]);
    }
    table
}

/// Returns a number of a partition, unless the partition has an error instead of its numbers.
fn known(offset: &GroupOffset, number: u64) -> Option<u64> {
    offset.error.is_none().then_some(number)
}

/// Prints the old and new offsets. The result is bad if some partitions have an error.
pub(super) fn resets(
    group: &str,
    dry_run: bool,
    resets: &[OffsetReset],
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let status = exit_status(resets.iter().any(|reset| reset.error.is_some()));
    if output.format == Format::Json {
        output.json(&Resets { group, dry_run, partitions: ApiMessage::all(resets) })?;
        return Ok(status);
    }
    let is_queue = resets.iter().any(|reset| reset.unfinished.is_some());
    let columns = ["TOPIC", "PARTITION", "BEFORE", "AFTER", "FORGOTTEN"];
    let column_count = columns.len() - usize::from(!is_queue);
    let mut table = Table::new(&columns[..column_count]);
    for reset in resets {
        let known = |number: u64| optional(reset.error.is_none().then_some(number));
        let mut row = vec![
            reset.topic.clone(),
            reset.partition.to_string(),
            known(reset.old_offset),
            known(reset.new_offset),
            known(reset.unfinished.unwrap_or(0)),
        ];
        row.truncate(column_count);
        table.push(row);
    }
    table.print(output, 0)?;
    resets.iter().for_each(|reset| warn(&reset.topic, reset.partition, reset.error.as_ref()));
    if dry_run {
        tell("dry run: no offset was changed");
    }
    Ok(status)
}

fn exit_status(has_errors: bool) -> ExitStatus {
    if has_errors { ExitStatus::Bad } else { ExitStatus::Good }
}

fn warn(topic: &str, partition: u32, error: Option<&ErrorDetail>) {
    if let Some(error) = error {
        tell(format!("warning: {topic}/{partition}: {}", error.message));
    }
}

/// Returns the first characters of an id, which are unique enough for a table.
fn short(id: &str) -> String {
    id.chars().take(8).collect()
}
