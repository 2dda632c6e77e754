//! `quipu log`: offline tools. They also work on corrupt directories and beside a running server.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{Corruption, Inspector, Note, Report, Scope};
use quipu_protocol::types::LogId;
use serde::Serialize;

use super::ExitStatus;
use super::output::{Format, Output, count, tell};

mod dump;
mod stats;
mod verify;

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Print entries and their records
    Dump(dump::Args),
    /// Check all files and print every corrupt position
    Verify(verify::Args),
    /// Print the size and the state of each log and segment
    Stats(stats::Args),
}

const AFTER_HELP: &str = "\
DIR is a data directory (it holds a file format.toml), the directory of one log
(DATA/logs/<id>), or one segment file (DATA/logs/<id>/<name>.seg).

These tools take no lock and change nothing. While a server runs, their output may
lack its latest writes; a note says so.

Examples:
  quipu log verify /var/lib/quipu
  quipu log stats /var/lib/quipu --log 0b5e1f6e-8c1c-4a53-9f0e-0d6f6d1c2a77
  quipu log dump /var/lib/quipu --records --max-entries 10
  quipu -o json log dump /var/lib/quipu | jq .index

Exit codes: 0 no corruption, 1 corruption or failure, 2 invalid command line, 3 not found";

/// The files to inspect.
#[derive(Debug, clap::Args)]
struct Target {
    /// A data directory, the directory of one log, or one segment file
    dir: PathBuf,
    /// Inspect only this log of the data directory
    #[arg(long, value_name = "UUID", value_parser = parse_log)]
    log: Option<LogId>,
}

impl Target {
    fn open(&self) -> anyhow::Result<Inspector> {
        let path = std::path::absolute(&self.dir)?;
        Ok(Inspector::open(Arc::new(OsFs::new()), &path, self.log)?)
    }
}

fn parse_log(text: &str) -> Result<LogId, String> {
    let message = "use a UUID in lower case with hyphens, as `quipu log stats` prints it";
    LogId::parse(text).ok_or_else(|| message.to_owned())
}

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    match &args.command {
        Subcommand::Dump(args) => dump::run(args, output),
        Subcommand::Verify(args) => verify::run(args, output),
        Subcommand::Stats(args) => stats::run(args, output),
    }
}

/// The JSON document of `stats` and `verify`.
#[derive(Debug, Serialize)]
struct Document<'a> {
    /// No file is corrupt, and all were inspected.
    ok: bool,
    #[serde(flatten)]
    report: &'a Report,
}

impl<'a> Document<'a> {
    fn of(report: &'a Report) -> Self {
        Self { ok: report.is_good(), report }
    }
}

fn verdict(report: &Report) -> ExitStatus {
    if report.is_good() { ExitStatus::Good } else { ExitStatus::Bad }
}

/// Formats a finding as one line.
fn finding(label: &str, file: &Path, position: u64, what: &str) -> String {
    format!("{label} {} at position {position}: {what}", file.display())
}

fn damage_line(damage: &Corruption) -> String {
    finding("DAMAGED", &damage.file, damage.position, &damage.what)
}

fn finding_line(label: &str, note: &Note) -> String {
    finding(label, &note.file, note.position, &note.what)
}

/// Prints the findings, the most severe first.
fn print_findings(report: &Report, output: &mut Output) -> anyhow::Result<()> {
    for damage in &report.damage {
        output.line(&damage_line(damage))?;
    }
    for failure in &report.failures {
        output.line(&finding_line("FAILED ", failure))?;
    }
    for note in &report.notes {
        output.line(&finding_line("note   ", note))?;
    }
    Ok(())
}

/// Prints the remedies on standard error, and with JSON also the findings.
fn print_advice(report: &Report, format: Format) {
    if format == Format::Json {
        let damage = report.damage.iter().map(damage_line);
        let failures = report.failures.iter().map(|failure| finding_line("FAILED ", failure));
        damage.chain(failures).for_each(tell);
    }
    if !report.damage.is_empty() {
        let places = count(report.damage.len() as u64, "corrupt position");
        tell(format!(
            "{places}. Keep the files and start the server: it serves all other entries and \
             repairs these from another replica. Without a replica, restore a backup. Check the \
             disk with smartctl and dmesg."
        ));
    }
    if !report.failures.is_empty() {
        let places = count(report.failures.len() as u64, "position");
        tell(format!("{places} could not be inspected."));
    }
}

fn describe_scope(scope: Scope) -> &'static str {
    match scope {
        Scope::DataDirectory => "data directory",
        Scope::Log => "log",
        Scope::Segment => "segment",
    }
}
