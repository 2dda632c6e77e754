//! Rules about the standby, about links, and about the clusters that copy topics of this one.

use std::collections::BTreeMap;
use std::time::Duration;

use quipu_protocol::advice;
use quipu_protocol::proto::v1::{
    ClusterStatus, DescribeLinkResponse, DescribeStandbyResponse, Finding, GroupOffset, Link,
    MirrorState, MirroredPartition,
};
use quipu_protocol::types::now_ms;
use quipu_protocol::types::text::{count, duration};

/// Lag from which a mirror is a problem.
const LAG_MS_MAX: u64 = 60_000;
/// Lag from which a cluster that copies this one is a problem.
pub(super) const NEEDED_SECONDS_MAX: u64 = 600;
/// Time for which missed records are reported.
const MISSED_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// Returns the findings about the links of this cluster.
pub(super) fn check(links: &[DescribeLinkResponse]) -> Vec<Finding> {
    links.iter().flat_map(of_link).collect()
}

/// Returns what keeps a standby from taking over, and the records that a failover has left behind.
pub(super) fn of_pair(pair: DescribeStandbyResponse) -> Vec<Finding> {
    let mut findings = pair.obstacles;
    let clusters = pair.cluster.into_iter().chain(pair.peer);
    for ClusterStatus { name, diverged_topics, .. } in clusters.filter(|it| it.diverged_topics > 0)
    {
        let topics = count(diverged_topics.into(), "topic");
        let what = format!("{name} has set aside records of {topics} that the primary lacks");
        let remedy =
            format!("in {name}, see `quipu standby diverged list`; then resend or discard them");
        findings.push(Finding::problem("standby", what, remedy));
    }
    findings
}

/// Notes a pair that depends on some of the peer's nodes. `known` is the number of their addresses.
pub(super) fn of_addresses(pair: &DescribeStandbyResponse, known: usize) -> Option<Finding> {
    let ClusterStatus { name, node_count, .. } = pair.peer.as_ref()?;
    // While the peer works, a majority of its nodes runs, and so at least one of these.
    if known > *node_count as usize / 2 {
        return None;
    }
    let what = format!(
        "this cluster reaches only {known} of the {node_count} nodes of {name}, and loses contact \
         if those fail"
    );
    let remedy = "add the other nodes to standby.peer, unless its addresses lead to all of them";
    Some(Finding::note("standby", what, remedy))
}

/// Returns the findings of one link: an origin that does not answer, a pause or a long lag, and
/// then missed records, topics without a mirror, and partitions whose mirror has failed.
fn of_link(status: &DescribeLinkResponse) -> Vec<Finding> {
    let link = &status.link.clone().unwrap_or_default();
    let name = &link.name;
    let about = format!("link {name}");
    let mut findings = Vec::new();
    if let Some(error) = &status.origin_error {
        let what = format!("{}; {}", error.message, missing(status));
        let remedy = advice!(
            "copying continues when the other cluster answers; if it is gone for good, `quipu link \
             delete {name} --detach` makes the mirror topics writable",
            name
        );
        findings.push(Finding::problem(&about, what, remedy));
    } else if link.paused {
        let what = format!("paused; {}", missing(status));
        findings.push(Finding::note(
            &about,
            what,
            advice!("`quipu link alter {name} --resume` continues", name),
        ));
    } else if lag_ms(status) > LAG_MS_MAX {
        let remedy = advice!("see `quipu link status {name} --partitions`", name);
        findings.push(Finding::problem(&about, missing(status), remedy));
    }
    findings.extend(missed(&about, status));
    findings.extend(refused_report(name, &about, status));
    findings.extend(not_mirrored(link, &about, status));
    for partition in &status.partitions {
        use MirrorState::{Damaged, Diverged, Incompatible, OriginDeleted, TargetFull};
        let state = partition.state();
        if !matches!(state, Damaged | Diverged | Incompatible | OriginDeleted | TargetFull) {
            continue;
        }
        if status.existing_topics.iter().any(|it| mirror_name(link, it) == partition.topic) {
            // The origin has created the topic again, which `not_mirrored` has reported.
            continue;
        }
        let message = partition.error.as_ref().map(|error| error.message.as_str());
        let what = format!("{} is not copied: {}", partition.topic, message.unwrap_or("unknown"));
        let remedy = match state {
            MirrorState::OriginDeleted => advice!(
                "its records are only here: if you need them, save them with `quipu topic export \
                 {topic} FILE`; then run `quipu topic delete {topic}`",
                topic = partition.topic
            ),
            _ => advice!("see `quipu link status {name} --partitions`", name),
        };
        findings.push(Finding::problem(&about, what, remedy));
    }
    findings
}

/// Returns a problem if the origin sends the records of a partition, but refuses its reports. The
/// origin then keeps records that are no longer needed.
fn refused_report(name: &str, about: &str, status: &DescribeLinkResponse) -> Option<Finding> {
    let is_copied =
        |it: &&MirroredPartition| matches!(it.state(), MirrorState::Live | MirrorState::Behind);
    let mut copied = status.partitions.iter().filter(is_copied);
    let (partition, error) = copied.find_map(|it| Some((it, it.error.as_ref()?)))?;
    let what = format!("{}/{}: {}", partition.topic, partition.partition, error.message);
    let remedy =
        advice!("see `quipu link status {name}`, and `quipu doctor` in the other cluster", name);
    status.origin_error.is_none().then(|| Finding::problem(about, what, remedy))
}

fn lag_ms(status: &DescribeLinkResponse) -> u64 {
    status.partitions.iter().map(|partition| partition.lag_ms).max().unwrap_or(0)
}

/// Describes what the mirrors lack.
fn missing(status: &DescribeLinkResponse) -> String {
    let age = duration(lag_ms(status));
    match status.partitions.iter().map(MirroredPartition::lag).sum() {
        0 => format!("records of the last {age} may be missing here"),
        known => format!("{} are missing here, up to {age} old", count(known, "record")),
    }
}

/// Returns a problem if the origin has deleted records before they were copied. Counts only the
/// partitions in which that was noticed within `MISSED_FOR`.
fn missed(about: &str, status: &DescribeLinkResponse) -> Option<Finding> {
    let since_ms = now_ms() - MISSED_FOR.as_millis() as i64;
    let missed = status.partitions.iter().filter(|p| p.missed_time_ms > since_ms);
    let mut records = 0;
    let mut names = Vec::new();
    for partition in missed {
        records += partition.missed_records;
        names.push(format!("{}/{}", partition.topic, partition.partition));
    }
    let first = names.first()?;
    let what = format!(
        "the other cluster deleted {} before they were copied, in {} such as {first}",
        count(records, "record"),
        count(names.len() as u64, "partition")
    );
    let remedy = "extend the retention in the other cluster, for example with `quipu topic alter \
                  TOPIC --keep 14d`";
    Some(Finding::problem(about, what, remedy))
}

/// Returns the topics of the other cluster that have no mirror here.
fn not_mirrored(link: &Link, about: &str, status: &DescribeLinkResponse) -> Vec<Finding> {
    let name = &link.name;
    let mut findings: Vec<Finding> = Vec::new();
    for topic in &status.existing_topics {
        let mirror = mirror_name(link, topic);
        findings.push(if status.partitions.iter().any(|partition| partition.topic == mirror) {
            Finding::problem(
                about,
                format!(
                    "topic {topic} was created again or restored there; only the old one is here"
                ),
                advice!(
                    "if nobody needs the old records, mirror the new topic with `quipu topic \
                     delete {mirror}`",
                    mirror
                ),
            )
        } else {
            Finding::problem(
                about,
                format!("topic {topic} is not copied: this cluster has its own topic {mirror}"),
                advice!(
                    "accept this with `quipu link alter {name} --exclude {topic}`, or mirror it \
                     under another name: see `quipu link create --help`",
                    name,
                    topic
                ),
            )
        });
    }
    if !status.third_party_topics.is_empty() {
        let topics = status.third_party_topics.join(",");
        let what = format!("does not copy these topics, which the other cluster mirrors: {topics}");
        let remedy = advice!(
            "create a link to the cluster in which they are written, or accept this with `quipu \
             link alter {name} --exclude {topics}`",
            name,
            topics
        );
        findings.push(Finding::problem(about, what, remedy));
    }
    if !status.other_topics.is_empty() {
        let what = format!("does not copy these topics: {}", status.other_topics.join(", "));
        let topics = [&link.topics[..], &status.other_topics].concat().join(",");
        let remedy =
            advice!("to copy them, run `quipu link alter {name} --topics {topics}`", name, topics);
        findings.push(Finding::note(about, what, remedy));
    }
    findings
}

fn mirror_name(link: &Link, topic: &str) -> String {
    if link.rename.is_empty() { topic.to_owned() } else { link.rename.replace('*', topic) }
}

/// Returns a finding if a cluster that copies topics of this one holds back the deletion of old
/// records.
pub(super) fn of_other_cluster(group: &str, offsets: &[GroupOffset]) -> Option<Finding> {
    let lag_ms = offsets.iter().map(GroupOffset::lag_ms).max().unwrap_or(0);
    if lag_ms < NEEDED_SECONDS_MAX * 1000 {
        return None;
    }
    let mut by_topic: BTreeMap<&str, u64> = BTreeMap::new();
    for offset in offsets.iter().filter(|offset| offset.lag() > 0) {
        *by_topic.entry(&offset.topic).or_default() += offset.lag();
    }
    let records = count(by_topic.values().sum(), "record");
    let topics: Vec<_> = by_topic.into_keys().collect();
    let what = format!(
        "a cluster that copies topics of this one has not read {records} of {}, up to {} old; \
         they are kept for it",
        topics.join(", "),
        duration(lag_ms)
    );
    let remedy = advice!(
        "see `quipu link status` there; if its link was deleted, or that cluster is gone for good, \
         run `quipu group delete {group}`",
        group
    );
    Some(Finding::problem(&format!("group {group}"), what, remedy))
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::ErrorDetail;

    use super::*;

    fn link() -> Link {
        let topics = vec!["orders*".to_owned()];
        let excluded_topics = vec!["*.tmp".to_owned()];
        Link { name: "hq".to_owned(), topics, excluded_topics, ..Link::default() }
    }

    fn partition(state: MirrorState) -> MirroredPartition {
        let topic = "orders".to_owned();
        MirroredPartition { topic, state: state.into(), ..MirroredPartition::default() }
    }

    #[test]
    fn only_partitions_that_are_not_copied_are_problems() {
        let partitions = vec![partition(MirrorState::Live), partition(MirrorState::Diverged)];
        let mut status =
            DescribeLinkResponse { link: Some(link()), partitions, ..Default::default() };
        assert_eq!(of_link(&status).len(), 1);
        status.partitions.pop();
        assert!(of_link(&status).is_empty());
        status.partitions[0].lag_ms = LAG_MS_MAX + 1;
        assert_eq!(of_link(&status).len(), 1);
        status.origin_error = Some(ErrorDetail::default());
        assert_eq!(of_link(&status).len(), 1);
    }

    #[test]
    fn topics_without_a_mirror_are_reported_with_complete_commands() {
        let mut status = DescribeLinkResponse {
            link: Some(link()),
            partitions: vec![partition(MirrorState::OriginDeleted)],
            existing_topics: vec!["orders".to_owned(), "orders-2".to_owned()],
            other_topics: vec!["payments".to_owned()],
            ..DescribeLinkResponse::default()
        };
        let findings = of_link(&status);
        let has = |remedy: &str| findings.iter().any(|finding| finding.remedy.contains(remedy));
        assert_eq!(findings.len(), 3, "{findings:?}");
        assert!(has("quipu topic delete orders`"), "{findings:?}");
        assert!(has("--exclude orders-2`"), "{findings:?}");
        assert!(has("--topics 'orders*,payments'"), "{findings:?}");
        status.link = Some(Link { rename: "oslo.*".to_owned(), ..link() });
        status.partitions[0].topic = "oslo.orders".to_owned();
        assert!(of_link(&status)[0].remedy.contains("quipu topic delete oslo.orders`"));
        status = DescribeLinkResponse::default();
        assert!(of_link(&status).is_empty());
    }
}
