//! `quipu log verify`: checks all files of a data directory.

use std::time::{Duration, Instant};

use quipu_engine::storage::Report;

use super::{Document, Target, describe_scope, print_advice, print_findings, verdict};
use crate::output::{Format, Output, bytes, count};
use crate::{ExitStatus, progress};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(flatten)]
    target: Target,
}

const AFTER_HELP: &str = "\
Reads every byte from the disk and checks headers, checkpoints, the checksum and
the chain of every entry, payloads, padding, index files, the links between
segments, and both copies of the meta journal.

An incomplete entry at the end of a log is normal after a crash. It is reported as
a note, and the server removes it at its next start.

Examples:
  quipu log verify /var/lib/quipu
  quipu log verify /var/lib/quipu/logs/0b5e1f6e-8c1c-4a53-9f0e-0d6f6d1c2a77
  quipu -o json log verify /var/lib/quipu | jq '.ok, .damage'

JSON: one document {ok, path, kind, in_use, closed_cleanly, journal, totals,
logs: [{log, ..., segments: [...]}], damage: [{file, position, what}],
failures: [...], notes: [...]}, the same that `quipu log stats` prints.

Exit codes: 0 no corruption, 1 corruption or failure, 2 invalid command line, 3 not found";

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let inspector = args.target.open()?;
    let started = Instant::now();
    let progress = progress::bytes(inspector.bytes());
    let report = inspector.inspect(true, &mut |bytes| progress.inc(bytes));
    progress.finish_and_clear();
    match output.format {
        Format::Json => output.json(&Document::of(&report))?,
        Format::Table => print(&report, started.elapsed(), output)?,
    }
    output.flush()?;
    print_advice(&report, output.format);
    Ok(verdict(&report))
}

fn print(report: &Report, elapsed: Duration, output: &mut Output) -> anyhow::Result<()> {
    print_findings(report, output)?;
    let totals = &report.totals;
    let word = if report.is_good() { "ok" } else { "CORRUPT" };
    output.line(&format!(
        "{word}: {} {}: {}, {}, {}, {}; {} read in {:.1} s",
        describe_scope(report.kind),
        report.path.display(),
        count(totals.logs, "log"),
        count(totals.segments, "segment"),
        count(totals.entries, "entry"),
        count(totals.records, "record"),
        bytes(totals.file_bytes),
        elapsed.as_secs_f64(),
    ))
}
