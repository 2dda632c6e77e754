//! `quipu manual`: writes the manual pages.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Command, CommandFactory as _};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use quipu_engine::storage::fs::Fs as _;
use quipu_engine::storage::fs::os::{OsFs, replace};

use super::{Cli, ExitStatus};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The directory for the pages; created if it does not exist
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

const AFTER_HELP: &str = "\
Examples:
  quipu manual /usr/local/share/man/man1
  man quipu-topic-create";

pub(super) fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let directory = &args.directory;
    let mut command = Cli::command().disable_help_subcommand(true);
    // This gives subcommands their full names.
    command.build();
    let created = OsFs::new().create_dir_all(directory);
    let written = created.and_then(|()| write_pages(&command, directory));
    written.with_context(|| format!("cannot write manual pages to {}", directory.display()))?;
    Ok(ExitStatus::Good)
}

/// Writes the pages of a command and its subcommands.
fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands() {
        write_pages(subcommand, directory)?;
    }
    let page = Man::new(command.clone().after_help(None::<&str>));
    let mut text = Vec::new();
    page.render(&mut text)?;
    let mut text = String::from_utf8(text).map_err(io::Error::other)?;
    if let Some(notes) = command.get_after_help() {
        text.push_str(&notes_section(&notes.to_string()));
    }
    replace(&directory.join(page.get_filename()), &text)
}

/// Returns the section with the examples and tables of the help, whose line breaks matter.
fn notes_section(notes: &str) -> String {
    let mut section = Roff::new();
    section.control("SH", ["NOTES"]).control("nf", []);
    for line in notes.lines() {
        section.text([roman(line)]);
    }
    section.control("fi", []).render()
}
