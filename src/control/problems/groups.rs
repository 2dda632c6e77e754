//! Rules about consumer groups: their limits, missed records, and members that do not advance.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::topic_of;
use quipu_engine::group::{GROUPS_MAX, Group, Groups, KAFKA_TOPICS_MAX, Member, Mode};
use quipu_protocol::advice;
use quipu_protocol::proto::internal::{CrashLoop, MissedRecords, Stall};
use quipu_protocol::proto::v1::Finding;
use quipu_protocol::types::LogId;
use quipu_protocol::types::text::{count, time};

/// Time without a commit from which a member is a problem. Kafka clients have the same limit,
/// `max.poll.interval.ms`, and `alerts.yaml`, too.
const STALLED_MS_MAX: i64 = 5 * 60 * 1000;

/// Returns the findings about all groups.
pub(super) fn check(groups: &Groups) -> impl Iterator<Item = Finding> {
    let of_groups = groups.iter().filter_map(|group| of_group(group));
    of_number(groups.iter().len()).into_iter().chain(of_groups)
}

/// Returns a finding if the cluster can soon have no new groups.
fn of_number(groups: usize) -> Option<Finding> {
    if groups < GROUPS_MAX / 5 * 4 {
        return None;
    }
    let what = format!("{} of at most {GROUPS_MAX}", count(groups as u64, "consumer group"));
    let remedy = "delete those that are not used any more with `quipu group delete`, and give all \
                  processes of a service the same group id; further groups cannot commit offsets";
    Some(Finding::problem("cluster", what, remedy))
}

/// Returns a finding if Kafka consumers of a group can read no further topics.
fn of_group(group: &Group) -> Option<Finding> {
    if group.mode() != Mode::Ordered || group.topics.len() < KAFKA_TOPICS_MAX {
        return None;
    }
    let what = format!("reads {KAFKA_TOPICS_MAX} topics, and none of those that are created later");
    let remedy = "let several groups read the topics, each with its own pattern";
    Some(Finding::problem(&format!("group {}", group.name), what, remedy))
}

/// Returns the finding of a group that has continued after records which it had not read.
pub(super) fn of_missed(group: &Group, missed: &MissedRecords) -> Finding {
    let what = format!(
        "has missed {}, which retention or a user had deleted before the group read them; last at \
         {}",
        count(missed.records, "record"),
        time(missed.time_ms)
    );
    let remedy = "keep records for longer with `quipu topic alter`, for example with \
                  `retention=consumed`, or add consumers; this finding ends an hour after the \
                  last missed record";
    Finding::problem(&format!("group {}", group.name), what, remedy)
}

/// Returns the finding of a group that has left out records which its filter cannot read.
pub(super) fn of_unreadable(group: &Group, skipped: &MissedRecords) -> Finding {
    let what = format!(
        "has skipped {}, because their values are not JSON or take its filter too many steps; last \
         at {}",
        count(skipped.records, "record"),
        time(skipped.time_ms)
    );
    let remedy = "filter on a header and reset the group, or begin the filter with `value IS JSON \
                  OBJECT AND` if the group needs no other values; this finding ends an hour after \
                  the last such record";
    Finding::problem(&format!("group {}", group.name), what, remedy)
}

/// Returns the finding of a member that commits nothing, although there are records for it.
pub(super) fn of_stall(state: &State, stall: &Stall, now_ms: i64) -> Option<Finding> {
    let group = state.groups().get(stall.group_id?)?;
    let member = group.member(stall.member_id?)?;
    let (topic, partition) = topic_of(LogId::of(stall.log_id))?;
    let about = format!("{}/{partition}", state.topic(topic)?.name);
    if !is_late(stall.since_ms, now_ms) {
        return None;
    }
    Some(stalled(group, member, &about, stall.since_ms))
}

/// Returns the finding of a group whose members keep ending at one offset.
pub(super) fn of_crash_loop(state: &State, found: &CrashLoop) -> Option<Finding> {
    let name = &state.groups().get(found.group_id?)?.name;
    let (topic, partition) = topic_of(LogId::of(found.log_id))?;
    let topic = &state.topic(topic)?.name;
    let what = format!(
        "members of group {name} have begun at offset {} at least {} times, and committed nothing",
        found.offset, found.starts
    );
    let remedy = advice!(
        "see their logs: they may crash at this record or at a later one. `quipu group skip {name} \
         --topic {place}` shows the record, or the one at --offset, and skips it if you confirm",
        name,
        place = format!("{topic}:{partition}")
    );
    Some(Finding::problem(&format!("{topic}/{partition}"), what, remedy))
}

fn is_late(since_ms: i64, now_ms: i64) -> bool {
    now_ms.saturating_sub(since_ms) >= STALLED_MS_MAX
}

/// Returns the problem of a member that has committed nothing since `since_ms`. `partition` is a
/// name such as `orders/3`.
fn stalled(group: &Group, member: &Member, partition: &str, since_ms: i64) -> Finding {
    let Member { client_id, address, .. } = member;
    let what = format!(
        "member {client_id} of group {} at {address} is connected, but has committed nothing \
         since {}, although there are records",
        group.name,
        time(since_ms)
    );
    let remedy = advice!(
        "see its log: it may hang, or fail at one record; after a restart, other members \
         continue. `quipu group skip {name} --topic {place}` shows the record, and skips it if \
         you confirm",
        name = group.name,
        place = partition.replace('/', ":")
    );
    Finding::problem(partition, what, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_reported_before_groups_and_topics_are_missing() {
        assert_eq!(of_number(GROUPS_MAX / 2), None);
        assert!(of_number(GROUPS_MAX - 1).unwrap().what.starts_with("9999 consumer groups"));
        let group = |topics| Group { topics: vec![String::new(); topics], ..Group::default() };
        assert_eq!(of_group(&group(KAFKA_TOPICS_MAX - 1)), None);
        assert!(of_group(&group(KAFKA_TOPICS_MAX)).is_some());
    }

    #[test]
    fn a_member_that_does_not_advance_is_named_with_its_address_and_the_time() {
        let since_ms = 1_767_225_600_000;
        assert!(!is_late(since_ms, since_ms + STALLED_MS_MAX - 1));
        assert!(is_late(since_ms, since_ms + STALLED_MS_MAX));
        let group = Group { name: "billing".to_owned(), ..Group::default() };
        let client_id = "worker-7".to_owned();
        let member = Member { client_id, address: "10.0.0.9".to_owned(), ..Member::default() };
        let found = stalled(&group, &member, "orders/3", since_ms);
        assert_eq!(found.about, ["orders/3"]);
        let expected = "member worker-7 of group billing at 10.0.0.9 is connected";
        assert!(found.what.starts_with(expected) && found.what.contains("since 2026-01-01T"));
    }
}
