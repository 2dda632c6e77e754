//! Checks of a data directory and its machine.

use std::path::Path;
use std::sync::Arc;

use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{Inspector, Report};
use quipu_engine::telemetry::{Process, filesystem_of};
use quipu_protocol::types::text::count;

use super::Finding;

/// Memory maps that the log engine needs, and the default of the kernel.
const MAPPINGS_MIN: u64 = 65_530;

/// Checks a data directory. Changes nothing.
pub(super) fn collect(dir: &Path) -> anyhow::Result<Vec<Finding>> {
    let path = std::path::absolute(dir)?;
    let report = Inspector::open(Arc::new(OsFs::new()), &path, None)?.inspect(false, &mut |_| {});
    let about = path.display().to_string();
    let mut findings = of_report(&about, &report);
    findings.extend(of_filesystem(&about, filesystem_of(&path).as_deref()));
    findings.extend(of_machine(&Process::now()));
    Ok(findings)
}

fn of_report(about: &str, report: &Report) -> Vec<Finding> {
    let remedy =
        "start the node, which repairs it from other replicas; `quipu log verify` lists all";
    let mut damaged = 0;
    let mut findings = Vec::new();
    for damage in &report.damage {
        // No start repairs damage of the directory as a whole, such as a missing redo log.
        if damage.file == Path::new(about) {
            let remedy = "correct this first, or the node does not start";
            findings.push(Finding::problem(about, damage.what.clone(), remedy));
        } else {
            damaged += 1;
        }
    }
    if damaged > 0 {
        findings.push(Finding::problem(about, count(damaged, "corrupt place"), remedy));
    }
    for failure in &report.failures {
        let what = format!("{}: {}", failure.file.display(), failure.what);
        findings.push(Finding::problem(about, what, "check the disk and the permissions"));
    }
    if report.in_use == Some(false) && report.closed_cleanly == Some(false) {
        let what = "not closed by its last process";
        findings.push(Finding::note(about, what, "the node recovers it at its next start"));
    }
    findings
}

fn of_filesystem(about: &str, kind: Option<&str>) -> Option<Finding> {
    let kind = kind?;
    let what = format!("on {kind}");
    let remedy = "use a local disk with ext4 or xfs";
    match kind {
        "tmpfs" | "ramfs" => {
            Some(Finding::problem(about, what + ", which a restart empties", remedy))
        }
        "nfs" | "nfs4" | "cifs" | "smb3" | "9p" | "ceph" | "glusterfs" => {
            Some(Finding::problem(about, what + ", which may lose synced data", remedy))
        }
        "zfs" => {
            let what = what + ", where reserved space does not count: a full pool stops the node";
            Some(Finding::note(about, what, "give the dataset a refreservation"))
        }
        kind if kind.starts_with("fuse") || kind == "overlay" => {
            Some(Finding::note(about, what, "use a volume with ext4 or xfs"))
        }
        _ => None,
    }
}

fn of_machine(process: &Process) -> Option<Finding> {
    (1..MAPPINGS_MIN).contains(&process.mappings_max).then(|| {
        let what = format!("vm.max_map_count is {}", process.mappings_max);
        let remedy = format!("sysctl -w vm.max_map_count={MAPPINGS_MIN} or more");
        Finding::problem("this machine", what, remedy)
    })
}

#[cfg(test)]
mod tests {
    use quipu_engine::storage::{Corruption, Scope, Totals};

    use super::*;

    #[test]
    fn network_and_memory_file_systems_are_problems() {
        for kind in ["tmpfs", "nfs4", "cifs"] {
            let finding = of_filesystem("x", Some(kind)).unwrap();
            assert!(finding.is_problem, "{kind}");
        }
        for kind in ["ext4", "xfs", "btrfs"] {
            assert_eq!(of_filesystem("x", Some(kind)), None, "{kind}");
        }
    }

    #[test]
    fn a_missing_redo_log_is_named() {
        let what = "the redo log lacks files".to_owned();
        let damage = vec![Corruption { file: "/data".into(), position: 0, what }];
        let report = Report {
            path: "/data".into(),
            kind: Scope::DataDirectory,
            in_use: None,
            closed_cleanly: None,
            journal: None,
            logs: Vec::new(),
            totals: Totals::default(),
            damage,
            failures: Vec::new(),
            notes: Vec::new(),
        };
        let findings = of_report("/data", &report);
        assert_eq!(findings.len(), 1);
        assert_eq!(findings[0].what, "the redo log lacks files");
    }

    #[test]
    fn low_limits_are_named() {
        let low = Process { mappings_max: 1000, ..Process::default() };
        assert!(of_machine(&low).is_some());
        let high = Process { mappings_max: 65_530, ..low };
        assert_eq!(of_machine(&high), None);
    }
}
