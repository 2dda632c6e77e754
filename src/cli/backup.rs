//! `quipu backup`: copies the data directory of a node while it runs.

use std::path::PathBuf;

use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{BackupReport, back_up};
use serde_json::json;

use super::ExitStatus;
use super::output::{Output, bytes, count};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The data directory of a node on this machine
    data_dir: PathBuf,
    /// The new directory of the backup
    target: PathBuf,
}

const AFTER_HELP: &str = "\
The node can run. The backup has everything that was on its disk when the command
began. On the same file system, it takes seconds and little space: both directories
share the files that do not change any more. The backups of a cluster end at different
moments, so a transaction that runs meanwhile may be incomplete after a restore.

Back up each node. Then move the backups to another machine, and delete them here:
the disk space of deleted records is free only when no backup has them.

Examples:
  quipu backup /var/lib/quipu /var/lib/quipu-backup
  tar -C /var/lib -c quipu-backup | zstd > /mnt/backups/node-1.tar.zst
  quipu log verify /var/lib/quipu-backup     check the backup

To restore a cluster, use each backup as the data directory of its node, and start all
nodes. If `quipu doctor` then finds no leaders, continue with the node whose backup is
the newest:
  quipu cluster recover --node 3
  quipu topic recover --all

JSON: {data_dir, backup, logs, shared_bytes, copied_bytes}";

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let from = std::path::absolute(&args.data_dir)?;
    let to = std::path::absolute(&args.target)?;
    let BackupReport { logs, shared_bytes, copied_bytes } = back_up(&OsFs::new(), &from, &to)?;
    let text = format!(
        "{}: {}, {} shared with the data directory, {} copied\n\
         After a cluster is restored, a transaction that ran during its backups may be incomplete.",
        to.display(),
        count(logs, "log"),
        bytes(shared_bytes),
        bytes(copied_bytes)
    );
    let report = json!({
        "data_dir": from, "backup": to, "logs": logs, "shared_bytes": shared_bytes,
        "copied_bytes": copied_bytes,
    });
    output.result(&report, &text)?;
    Ok(ExitStatus::Good)
}
