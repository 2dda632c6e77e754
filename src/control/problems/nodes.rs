//! Rules about single nodes: their disks, files, limits and clients.

use quipu_api::tasks::LASTING;
use quipu_api::topic::MISSING_TOPIC_REMEDY;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{
    DescribeNodeResponse, ErrorReason, Finding, OffsetRange, QuarantinedLog, RefusedCall,
    StoppedReplica, TaskFailure, UncompactedPartition,
};
use quipu_protocol::types::text::{bytes, count, time};

use super::cluster::name;

/// Remaining validity of a certificate from which it has to be replaced. `alerts.yaml` has the
/// same.
const CERTIFICATE_VALIDITY_MIN_MS: i64 = 14 * 24 * 60 * 60 * 1000;

/// Returns the findings of a node about itself.
pub(super) fn check(described: &DescribeNodeResponse) -> Vec<Finding> {
    let about = name(described.node_id);
    let problem = |what: String, remedy: &str| Finding::problem(&about, what, remedy);
    let mut findings = Vec::new();
    if described.disk_failed {
        let remedy = "check the disk and the kernel's log, then restart the node";
        findings.push(problem("a write or a sync to the disk failed".to_owned(), remedy));
    }
    if described.disk_hanging {
        let remedy = "check the disk and the kernel's log; if the disk does not answer again, \
                      restart the machine or replace the node; until then other nodes lead its \
                      partitions";
        findings.push(problem("the disk hangs: its calls do not return".to_owned(), remedy));
    }
    let free_bytes = described.disk_free_bytes;
    let limit_bytes = described.disk_free_limit_bytes;
    if free_bytes < limit_bytes.saturating_mul(2) {
        let limit = bytes(limit_bytes);
        let what = format!("{} of disk space free; below {limit}", bytes(free_bytes));
        let what = format!("{what} it rejects records");
        let remedy =
            "free disk space, or shorten the retention of a topic: see `quipu topic alter --help`";
        findings.push(problem(what, remedy));
    }
    if described.replicas_blocked_by_disk_space > 0 {
        let blocked = count(described.replicas_blocked_by_disk_space.into(), "replica");
        let what = format!("{blocked} stopped for lack of disk space");
        findings.push(problem(what, "free disk space; they then continue"));
    }
    for (id, address) in &described.duplicate_nodes {
        let what = format!("a second process at {address} tries to join with this node id");
        findings.push(Finding::problem(
            &name(*id),
            what,
            "stop that process, or give it an unused id",
        ));
    }
    findings.extend(of_certificates(&about, described));
    findings.extend(of_corruption(&about, described));
    let stopped = described.stopped_replicas.iter();
    findings.extend(stopped.map(|stopped| of_stopped(&about, stopped)));
    findings.extend(described.uncompacted_partitions.iter().map(of_uncompacted));
    for failure in &described.task_failures {
        if u128::from(failure.duration_ms) >= LASTING.as_millis() {
            findings.push(of_task(&about, failure));
        }
    }
    findings.extend(of_quarantine(&about, &described.quarantined_logs));
    findings.extend(of_limits(&about, described));
    findings.extend(described.refused_calls.iter().map(of_refused));
    findings
}

/// Returns the problems with the TLS files of a node: changed files that it cannot use, a
/// certificate that expires soon or has expired, and an outdated revocation list.
fn of_certificates(about: &str, described: &DescribeNodeResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !described.tls_error.is_empty() {
        let what = format!("changed TLS files are not used: {}", described.tls_error);
        let remedy = "correct the files in `tls.dir`; until then the node uses the former ones";
        findings.push(Finding::problem(about, what, remedy));
    }
    if described.certificate_is_for_other_host {
        let what = "tls.crt is not valid for the host in `advertise`, so clients do not get it";
        findings.push(Finding::problem(
            about,
            what,
            "use a certificate for that host, or correct `advertise`",
        ));
    }
    // This is 0 if the node has no certificate.
    let expires_ms = described.certificate_expires_ms;
    let left_ms = expires_ms - described.clock_ms;
    if expires_ms > 0 && left_ms < CERTIFICATE_VALIDITY_MIN_MS {
        let what = if left_ms > 0 {
            format!("tls.crt expires at {}", time(expires_ms))
        } else {
            format!("tls.crt has expired at {}: clients cannot connect", time(expires_ms))
        };
        let remedy = "replace tls.crt and tls.key in `tls.dir`; the node needs no restart";
        findings.push(Finding::problem(about, what, remedy));
    }
    // This is 0 if the node has no revocation list.
    let expired_ms = described.revocation_list_expires_ms;
    if (1..described.clock_ms).contains(&expired_ms) {
        let what = format!(
            "a list in clients.crl is outdated since {}, so revoked certificates may log in",
            time(expired_ms)
        );
        findings.push(Finding::problem(
            about,
            what,
            "put the current list of each authority into clients.crl",
        ));
    }
    findings
}

/// Names the records that only logs in quarantine have. The others are counted together.
fn of_quarantine(about: &str, logs: &[QuarantinedLog]) -> Vec<Finding> {
    let missing = |log: &&QuarantinedLog| log.missing_records.is_some_and(|r| r.start < r.end);
    let (with_records, others): (Vec<_>, Vec<_>) = logs.iter().partition(missing);
    let name_records = |log: &QuarantinedLog| {
        let QuarantinedLog { name, topic, partition, .. } = log;
        let OffsetRange { start, end } = log.missing_records.unwrap_or_default();
        let what = format!(
            "only quarantine/{name} on {about} has its former records {start} to {}",
            end - 1
        );
        let remedy = advice!(
            "in the data directory of {about}, print the log with `quipu log dump \
             quarantine/{name} --records`, and send again what you need; then delete the log",
            about,
            name
        );
        Finding::note(&format!("{topic}/{partition}"), what, remedy)
    };
    let mut findings: Vec<_> = with_records.into_iter().map(name_records).collect();
    if !others.is_empty() {
        let names: Vec<&str> = others.iter().map(|log| log.name.as_str()).collect();
        let what = format!("logs in quarantine: {}", names.join(", "));
        let remedy = "delete them from the directory `quarantine` if their partitions have leaders \
                      and all records; if one has no leader: quipu recover --all";
        findings.push(Finding::note(about, what, remedy));
    }
    findings
}

fn of_stopped(node: &str, stopped: &StoppedReplica) -> Finding {
    let about = format!("{}/{}", stopped.topic, stopped.partition);
    let what = format!("the replica on {node} does not run: {}", stopped.reason);
    let remedy = if stopped.lost {
        "none while the partition has a leader, which repairs this replica; if it has none, \
         because most replicas are lost for good: quipu recover --all"
    } else {
        "remove the cause, then restart the node"
    };
    Finding::problem(&about, what, remedy)
}

fn of_task(node: &str, failure: &TaskFailure) -> Finding {
    let TaskFailure { task, subject, error, effect, .. } = failure;
    let remedy = format!("remove the cause, and the task continues by itself; meanwhile, {effect}");
    if subject.is_empty() {
        Finding::problem(node, format!("the task {task} fails: {error}"), remedy)
    } else {
        Finding::problem(subject, format!("the task {task} fails on {node}: {error}"), remedy)
    }
}

fn of_uncompacted(partition: &UncompactedPartition) -> Finding {
    let about = format!("{}/{}", partition.topic, partition.partition);
    let what = format!("its compaction is late: {}", partition.reason);
    Finding::problem(&about, what, "remove the cause; compaction then continues by itself")
}

fn of_corruption(about: &str, described: &DescribeNodeResponse) -> Option<Finding> {
    if described.corrupt_logs == 0 {
        return None;
    }
    let logs = count(described.corrupt_logs.into(), "corrupt log");
    let remedy = "start the nodes with the other replicas, which repair them";
    Some(Finding::problem(about, logs, remedy))
}

/// Returns the problems with the limits of a node: more than 80 % of its open files or memory maps
/// in use, no room for replicas, and users that have used up their quota for stored bytes.
fn of_limits(about: &str, described: &DescribeNodeResponse) -> Vec<Finding> {
    let is_near = |used: u64, max: u64| max > 0 && used > max / 5 * 4;
    let DescribeNodeResponse { open_files, open_files_max, .. } = described;
    let DescribeNodeResponse { memory_maps, memory_maps_max, .. } = described;
    let mut findings = Vec::new();
    if is_near(*open_files, *open_files_max) {
        let what = format!("{open_files} of {open_files_max} open files in use");
        findings.push(Finding::problem(about, what, "raise `ulimit -n` and restart the node"));
    }
    if is_near(*memory_maps, *memory_maps_max) {
        let what = format!("{memory_maps} of {memory_maps_max} memory maps in use");
        let remedy = "raise vm.max_map_count, or lower `storage.open_segments_max`";
        findings.push(Finding::problem(about, what, remedy));
    }
    if !described.replica_limit.is_empty() {
        let remedy = "raise that limit, add nodes, or delete topics; `quipu user quota \
                      --partitions` limits a team";
        findings.push(Finding::problem(
            about,
            format!("new topics fail: {}", described.replica_limit),
            remedy,
        ));
    }
    for user in &described.full_users {
        let what =
            "its topics refuse records, because they have used up the quota for stored bytes";
        let remedy = advice!(
            "delete records, or raise the quota with `quipu user quota {user} --stored-bytes SIZE`",
            user
        );
        findings.push(Finding::problem(&format!("user {user}"), what, remedy));
    }
    findings
}

/// Returns the finding of calls that a client may not make.
fn of_refused(call: &RefusedCall) -> Finding {
    let error = call.error.clone().unwrap_or_default();
    let (cause, remedy) = match error.reason() {
        ErrorReason::PermissionDenied => {
            let (cause, remedy) = error.message.split_once(": ").unwrap_or_default();
            let remedy = remedy.trim_start_matches("an administrator can allow it with ");
            // Anybody can cause this finding, so it must not advise to make that user an
            // administrator.
            if remedy.ends_with("--admin`") {
                (cause, "find out why; the audit log has the calls")
            } else {
                (cause, remedy)
            }
        }
        ErrorReason::UnknownTopic => (error.message.as_str(), MISSING_TOPIC_REMEDY),
        ErrorReason::Overloaded
            if error.metadata.get("limit").is_some_and(|it| it != "message ids") =>
        {
            (error.message.as_str(), "end unused transactions: see `quipu transaction list`")
        }
        ErrorReason::Overloaded => {
            (error.message.as_str(), "spread the message groups over several queues or topics")
        }
        ErrorReason::TlsRequired => {
            ("it does not use TLS", "give it ca.crt and a token: see `quipu user create --help`")
        }
        _ => (error.message.as_str(), "give it a token: see `quipu user create --help`"),
    };
    let effect = if call.accepted {
        "will fail as soon as the nodes require TLS"
    } else {
        "were refused in the last hour"
    };
    let calls = match error.reason() {
        ErrorReason::PermissionDenied | ErrorReason::UnknownTopic | ErrorReason::Overloaded => {
            format!("calls of {}", call.method)
        }
        _ => "its calls".to_owned(),
    };
    let what = format!("{calls} {effect}: {cause}");
    Finding::note(&format!("client {}", call.client), what, remedy)
}

#[cfg(test)]
mod tests {
    use quipu_engine::partition::{Rejection, RequestError};

    use super::*;

    #[test]
    fn a_limit_of_transactions_is_named_with_its_remedy() {
        let rejection = Rejection::TooManyTransactions { max: 4_096 };
        let error = quipu_api::Error::from(RequestError::Rejected(rejection));
        assert!(error.has_too_many_transactions());
        let call = RefusedCall { error: Some(error.detail()), ..RefusedCall::default() };
        let found = of_refused(&call);
        assert!(found.what.contains("4096 transactions"), "{found:?}");
        assert!(found.remedy.contains("quipu transaction list"), "{found:?}");
    }

    fn described(node: u64) -> DescribeNodeResponse {
        DescribeNodeResponse {
            node_id: node,
            disk_free_bytes: 100,
            disk_free_limit_bytes: 10,
            open_files: 10,
            open_files_max: 100,
            memory_maps: 10,
            memory_maps_max: 100,
            ..DescribeNodeResponse::default()
        }
    }

    #[test]
    fn a_sound_node_gives_no_findings_and_each_fault_one() {
        assert_eq!(check(&described(1)), []);
        let faults: [fn(&mut DescribeNodeResponse); 13] = [
            |node| {
                node.task_failures =
                    vec![TaskFailure { duration_ms: 60_000, ..Default::default() }];
            },
            |node| node.disk_failed = true,
            |node| node.disk_hanging = true,
            |node| node.disk_free_bytes = 15,
            |node| node.replicas_blocked_by_disk_space = 1,
            |node| node.corrupt_logs = 1,
            |node| node.open_files = 90,
            |node| node.memory_maps = 90,
            |node| node.stopped_replicas = vec![Default::default()],
            |node| node.uncompacted_partitions = vec![Default::default()],
            |node| node.tls_error = "tls.key is not valid".to_owned(),
            |node| node.certificate_expires_ms = 1,
            |node| node.certificate_is_for_other_host = true,
        ];
        for (n, fault) in faults.into_iter().enumerate() {
            let mut described = described(1);
            fault(&mut described);
            let found = check(&described);
            assert!(found.len() == 1 && found[0].is_problem, "{n}: {found:?}");
        }
    }

    #[test]
    fn records_that_only_a_log_in_quarantine_has_are_named() {
        let log = |name: &str, missing: Option<(u64, u64)>| QuarantinedLog {
            name: name.to_owned(),
            topic: "t".to_owned(),
            partition: 3,
            missing_records: missing.map(|(start, end)| OffsetRange { start, end }),
        };
        let logs = [log("a", Some((5, 9))), log("b", None), log("c", Some((9, 9)))];
        let found = of_quarantine("node 1", &logs);
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(found[0].about, ["t/3"]);
        assert!(found[0].what.ends_with("records 5 to 8"), "{found:?}");
        assert_eq!(found[1].what, "logs in quarantine: b, c");
    }
}
