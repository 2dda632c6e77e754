//! Output of consumer groups.

use std::cmp::Reverse;

use quipu_protocol::proto::v1::{
    ErrorDetail, Group, GroupMember, GroupMode, GroupOffset, GroupPartition, GroupSummary,
    OffsetReset, PushSummary, Subscription,
};
use quipu_protocol::types::now_ms;
use serde::Serialize;

use crate::ExitStatus;
use crate::api_message::ApiMessage;
use crate::output::{Format, Output, Table, count, duration, optional, or_dash};

#[derive(Serialize)]
struct Lag<'a> {
    group: &'a str,
    partitions: Vec<ApiMessage>,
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

/// Prints a group after a change, as JSON or with `as_text`. Adds the secret that the command has generated.
pub(super) fn changed(
    group: &Group,
    secret: Option<String>,
    output: &mut Output,
    as_text: impl FnOnce(&mut Output) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&Changed { group: ApiMessage::of(group), secret });
    }
    as_text(output)?;
    secret.map_or(Ok(()), |secret| output.line(&format!("secret: {secret}  (shown only once)")))
}

pub(super) fn list(groups: &[GroupSummary], output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(groups));
    }
    let mut table = Table::new(&["GROUP", "MODE", "MEMBERS", "LAG", "BEHIND", "TOPICS"]);
    for group in groups {
        table.push(vec![
            group.name.clone(),
            mode(group.mode()).to_owned(),
            group.member_count.to_string(),
            optional(group.lag),
            or_dash(group.lag_ms.map(duration).unwrap_or_default()),
            group.topics.join(", "),
        ]);
    }
    table.print(output, 0)
}

pub(super) fn described(group: &Group, output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::of(group));
    }
    let members = count(group.members.len() as u64, "member");
    let Group { name, generation, id, .. } = group;
    output.line(&format!("{name}  {members}  generation {generation}  {id}"))?;
    output.line(&format!("  topics = {}", group.topics.join(", ")))?;
    match group.max_attempts {
        Some(max) => {
            let paused = if group.paused == Some(true) { ", paused" } else { "" };
            let attempts = count(max.into(), "attempt");
            output.line(&format!("  mode = {}, {attempts}{paused}", mode(group.mode())))?;
        }
        None => {
            let timeout = duration(group.session_timeout_ms.into());
            output.line(&format!("  session timeout = {timeout}"))?;
        }
    }
    for setting in delivery_settings(group) {
        output.line(&format!("  {setting}"))?;
    }
    if group.idle_expiry_ms > 0 {
        output.line(&format!("  idle expiry = {}", duration(group.idle_expiry_ms)))?;
    }
    if !group.members.is_empty() {
        output.line("")?;
        member_table(&group.members).print(output, 0)?;
    }
    if !group.partitions.is_empty() {
        output.line("")?;
        partition_table(&group.partitions).print(output, 0)?;
    }
    Ok(())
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
    if let Some(PushSummary { host, secret_count, concurrency, timeout_ms }) = &group.push {
        let host = if host.is_empty() { "no URL in this cluster" } else { host };
        let timeout = duration((*timeout_ms).into());
        let secrets = count((*secret_count).into(), "secret");
        lines.push(format!("push = {host}, {concurrency} at a time, timeout {timeout}, {secrets}"));
    }
    lines
}

/// Returns a table of the members. The one with the most unread records comes first.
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
        let stalled_ms = now_ms() - member.stalled_since_ms;
        let stalled_ms = u64::try_from(stalled_ms).ok().filter(|_| member.stalled_since_ms > 0);
        let mut row = vec![short(&member.member_id), or_dash(&member.client_id)];
        row.extend(has_names.then(|| or_dash(&member.instance_id)));
        row.extend(has_racks.then(|| or_dash(&member.rack)));
        row.extend([
            or_dash(&member.address),
            member.node_id.to_string(),
            member.partition_count.to_string(),
            member.lag.to_string(),
            or_dash(stalled_ms.map(duration).unwrap_or_default()),
        ]);
        table.push(row);
    }
    table
}

fn partition_table(partitions: &[GroupPartition]) -> Table {
    let mut table = Table::new(&["TOPIC", "PARTITION", "GENERATION", "MEMBER", "MOVING TO"]);
    for partition in partitions {
        table.push(vec![
            partition.topic.clone(),
            partition.partition.to_string(),
            partition.generation.to_string(),
            or_dash(short(&partition.member_id)),
            or_dash(short(&partition.target_member_id)),
        ]);
    }
    table
}

/// Prints the offsets and the lag of a group. The result is bad if some partitions have an error.
pub(super) fn lag(
    group: &str,
    offsets: &[GroupOffset],
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    if output.format == Format::Json {
        output.json(&Lag { group, partitions: ApiMessage::all(offsets) })?;
    } else {
        lag_table(offsets).print(output, 0)?;
        for GroupOffset { topic, partition, .. } in offsets.iter().filter(|at| at.breaker_open()) {
            output.line(&format!("the circuit breaker is open in {topic}/{partition}"))?;
        }
        offsets.iter().for_each(|at| warn(&at.topic, at.partition, at.error.as_ref()));
    }
    Ok(exit_status(offsets.iter().any(|offset| offset.error.is_some())))
}

fn lag_table(offsets: &[GroupOffset]) -> Table {
    let is_queue = offsets.iter().any(|offset| offset.leased.is_some());
    let headings: &[&str] = if is_queue {
        &[
            "TOPIC",
            "PARTITION",
            "UNREAD",
            "LEASED",
            "RETRYING",
            "DELAYED",
            "DEAD",
            "BEHIND",
            "MISSED",
        ]
    } else {
        &["TOPIC", "PARTITION", "COMMITTED", "NEXT", "LAG", "BEHIND", "MISSED", "MEMBER"]
    };
    let mut table = Table::new(headings);
    for offset in offsets {
        // After an error, the numbers are unknown.
        let known = |number: u64| offset.error.is_none().then_some(number);
        let behind = or_dash(known(offset.lag_ms).map_or_else(String::new, duration));
        let missed = optional(known(offset.skipped_records));
        let mut row = vec![offset.topic.clone(), offset.partition.to_string()];
        if is_queue {
            let open = offset.leased.unwrap_or(0) + offset.retrying.unwrap_or(0);
            row.push(optional(known(offset.lag.saturating_sub(open))));
            let counts = [offset.leased, offset.retrying, offset.delayed, offset.dead_letters];
            row.extend(counts.map(optional));
            row.extend([behind, missed]);
        } else {
            row.push(optional(known(offset.next_offset).filter(|_| offset.committed)));
            row.extend([offset.next_offset, offset.lag].map(|number| optional(known(number))));
            row.extend([behind, missed, or_dash(short(&offset.member_id))]);
        }
        table.push(row);
    }
    table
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
        eprintln!("dry run: no offset was changed");
    }
    Ok(status)
}

fn exit_status(has_errors: bool) -> ExitStatus {
    if has_errors { ExitStatus::Bad } else { ExitStatus::Good }
}

fn warn(topic: &str, partition: u32, error: Option<&ErrorDetail>) {
    if let Some(error) = error {
        eprintln!("warning: {topic}/{partition}: {}", error.message);
    }
}

fn mode(mode: GroupMode) -> &'static str {
    match mode {
        GroupMode::Unspecified | GroupMode::Stream => "stream",
        GroupMode::Queue => "queue",
        GroupMode::KeyedQueue => "keyed-queue",
        GroupMode::Classic => "classic",
        GroupMode::Link => "link",
    }
}

/// Returns the first characters of an id, which are unique enough for a table.
fn short(id: &str) -> String {
    id.chars().take(8).collect()
}
