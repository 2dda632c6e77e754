//! `quipu errors`: explains the reasons in error messages.

use quipu_client::ErrorReason;
use quipu_protocol::proto::error::Handling;
use serde::Serialize;

use super::ExitStatus;
use super::output::{Format, Output, Table};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The reason to explain [default: all]
    reason: Option<String>,
}

const AFTER_HELP: &str = "\
Examples:
  quipu errors
  quipu errors LEADER_NOT_AVAILABLE

JSON: [{reason, cause, remedy}], or one object for one reason

Exit codes: 0 success, 2 invalid command line, 3 unknown reason";

#[derive(Serialize)]
struct Explained {
    reason: &'static str,
    cause: &'static str,
    remedy: &'static str,
}

impl Explained {
    fn of(reason: ErrorReason) -> Self {
        let Handling { cause, remedy, .. } = reason.handling();
        Self { reason: reason.name(), cause, remedy }
    }
}

/// The reason is unknown.
#[derive(Debug, thiserror::Error)]
#[error("unknown reason `{0}`: `quipu errors` lists all")]
pub(super) struct UnknownReason(String);

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let mut all = ErrorReason::ALL.iter().copied().map(Explained::of);
    match &args.reason {
        Some(name) => {
            let requested = name.to_uppercase().replace('-', "_");
            let found = all.find(|explained| explained.reason == requested);
            print_one(&found.ok_or_else(|| UnknownReason(name.clone()))?, output)?;
        }
        None => print_all(all, output)?,
    }
    Ok(ExitStatus::Good)
}

fn print_one(explained: &Explained, output: &mut Output) -> anyhow::Result<()> {
    match output.format {
        Format::Json => output.json(explained),
        Format::Table => {
            output.line(explained.reason)?;
            output.line(&format!("  cause   {}", explained.cause))?;
            output.line(&format!("  remedy  {}", explained.remedy))
        }
    }
}

fn print_all(all: impl Iterator<Item = Explained>, output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&all.collect::<Vec<_>>());
    }
    let mut table = Table::new(&["REASON", "CAUSE"]);
    all.for_each(|one| table.push(vec![one.reason.to_owned(), one.cause.to_owned()]));
    table.print(output, 0)
}
