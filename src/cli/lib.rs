//! The command line: one file for each command.
//!
//! Commands print data on standard output, as a table or as JSON. Progress, hints and errors go to
//! standard error. No other module depends on this one.
//!
//! | exit code | meaning |
//! |---|---|
//! | 0 | success |
//! | 1 | the command failed, or found a fault |
//! | 2 | the command line or the configuration is invalid |
//! | 3 | the topic, group, file or other object does not exist |
//! | 4 | the cluster is unavailable, or the outcome is unknown |
//! | 5 | the state of the cluster does not allow the change |
//! | 6 | the cluster differs from the file of `quipu apply --dry-run` |

// These macros neither escape their text nor survive a closed pipe. `output` does both.
#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::io;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, Subcommand};
use quipu_client::{self as client, Client};
use quipu_engine::storage::Error;
use quipu_node::config as server_config;
use quipu_node::server::ServeError;
use quipu_protocol::types::secret;
use quipu_protocol::types::text::printable;

mod api_message;
mod arguments;
mod backup;
mod bench;
mod cluster;
mod completions;
mod config;
mod confirmation;
mod connection;
mod consume;
mod context;
mod creation;
mod definitions;
mod demo;
mod dev;
mod doctor;
mod errors;
mod exchange;
mod group;
mod keygen;
mod link;
mod log;
mod manual;
mod node;
mod offset_spec;
mod other_tools;
mod output;
mod ports;
mod produce;
mod progress;
mod queue;
mod record_json;
mod recover;
mod serve;
mod standby;
#[cfg(test)]
mod tests;
mod topic;
mod trace;
mod transaction;
mod user;

use self::connection::{Diagnosis, Hint};
use self::output::{Format, Output, Printing, tell_lines};

const EXIT_FAILED: u8 = 1;
const EXIT_USAGE: u8 = 2;
const EXIT_NOT_FOUND: u8 = 3;
const EXIT_UNAVAILABLE: u8 = 4;
const EXIT_PRECONDITION: u8 = 5;
const EXIT_DIFFERS: u8 = 6;

/// A partitioned, replicated, append-only log server.
#[derive(Debug, Parser)]
#[command(name = "quipu", version = env!("QUIPU_VERSION"))]
#[command(arg_required_else_help = true, after_help = after_help())]
struct Cli {
    /// Output format: table or json; `consume` also supports raw and templates
    #[arg(short, long, global = true, value_name = "FORMAT", value_parser = Printing::parse)]
    output: Option<Printing>,
    #[command(flatten)]
    remote: connection::Args,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "the program has one command")]
enum Command {
    /// Start a cluster for development
    Dev(dev::Args),
    /// Create, show, change and delete topics
    Topic(topic::Args),
    /// Send records, one per line
    Produce(produce::Args),
    /// Read records from any offset or time, or process a queue
    Consume(consume::Args),
    /// Manage consumer groups, which read partitions in order and keep their offsets
    Group(group::Args),
    /// Manage queues, which retry each record, and their dead letters
    Queue(queue::Args),
    /// Manage exchanges, which route each record to any number of queues
    Exchange(exchange::Args),
    /// Print the topics, groups, queues, exchanges and users as a file for `quipu apply`
    Dump(definitions::dump::Args),
    /// Make the cluster match a file of definitions, or import those of RabbitMQ
    Apply(definitions::apply::Args),
    /// Show what has happened to a record
    Trace(trace::Args),
    /// Show the open transactions, and abort one
    Transaction(transaction::Args),
    /// Start a node of a cluster
    Serve(Box<serve::Args>),
    /// Show the state of the cluster, and move replicas
    Cluster(cluster::Args),
    /// List, drain and remove nodes
    Node(node::Args),
    /// Diagnose problems in a cluster or a data directory
    Doctor(doctor::Args),
    /// Set up, verify and restore the backup in a bucket
    Backup(backup::Args),
    /// Recover from the loss of a majority of replicas
    Recover(recover::Args),
    /// Check the standby cluster, and switch or fail over to it
    Standby(standby::Args),
    /// Mirror topics of other clusters
    Link(link::Args),
    /// Create users and tokens, and change permissions and quotas
    User(user::Args),
    /// Generate the files that a cluster needs for TLS and authentication
    Keygen(keygen::Args),
    /// Save connection settings for clusters, and switch between them
    Context(context::Args),
    /// Check and print the configuration of a server
    Config(config::Args),
    /// Inspect log files on disk without a server
    Log(log::Args),
    /// Measure throughput and latency
    Bench(bench::Args),
    /// Kill a leader of a temporary cluster and verify all records
    Demo(demo::Args),
    /// Explain the reasons in error messages
    Errors(errors::Args),
    /// Print a completion script for a shell
    Completions(completions::Args),
    /// Write the manual pages
    Manual(manual::Args),
}

const EXAMPLES: &str = "\
Examples:
  quipu dev                                start a cluster for development
  quipu topic create orders --partitions 6
  quipu produce orders < orders.txt
  quipu consume orders --from earliest
  quipu consume orders --partition 0 --from 500    replay from an offset
  quipu group create billing --topic orders --from earliest
  quipu consume --group billing            continue at the group's offsets
  quipu queue create jobs
  quipu doctor                             find faults and their remedies

Exit codes: 0 success, 1 failure or fault found, 2 invalid command line or configuration,
3 not found, 4 unavailable or outcome unknown, 5 not allowed in the current state, 6 `apply
--dry-run` has found a difference";

fn after_help() -> String {
    format!("{}\n\n{EXAMPLES}", connection::Args::help())
}

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    completions::complete_for_shell();
    let cli = arguments::parse();
    let mut output = Output::new(cli.format());
    let done = cli.run(&mut output).or_else(|error| {
        error.downcast::<confirmation::DryRun>()?.print(&mut output).map(ExitStatus::from)
    });
    let done = done.and_then(|verdict| output.flush().map(|()| verdict));
    match done {
        Ok(ExitStatus::Good) => ExitCode::SUCCESS,
        Ok(ExitStatus::Bad) => ExitCode::from(EXIT_FAILED),
        Ok(ExitStatus::Misconfigured) => ExitCode::from(EXIT_USAGE),
        Ok(ExitStatus::Differs) => ExitCode::from(EXIT_DIFFERS),
        // The reader of a pipe has closed it, as `head` does.
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            tell_lines(&report(&error));
            ExitCode::from(exit_code(&error))
        }
    }
}

impl Cli {
    fn run(&self, output: &mut Output) -> anyhow::Result<ExitStatus> {
        match &self.command {
            Command::Topic(args) => {
                self.call(async |client| topic::run(args, &client, output).await)
            }
            Command::Produce(args) => produce::run(args, &self.remote, output),
            Command::Consume(args) => {
                let printing = self.output.as_ref().unwrap_or(&Printing::Raw);
                consume::run(args, printing, &self.remote, output)
            }
            Command::Group(args) => {
                self.call(async |client| group::run(args, &client, output).await)
            }
            Command::Dump(_) => {
                self.call(async |client| definitions::dump::run(&client, output).await)
            }
            Command::Apply(args) => definitions::apply::run(args, &self.remote, output),
            Command::Trace(args) => {
                self.call(async |client| trace::run(args, &client, output).await)
            }
            Command::Queue(args) => {
                self.call(async |client| queue::run(args, &client, output).await)
            }
            Command::Exchange(args) => {
                self.call(async |client| exchange::run(args, &client, output).await)
            }
            Command::Transaction(args) => {
                self.call(async |client| transaction::run(args, &client, output).await)
            }
            Command::Standby(args) => {
                let config = self.remote.config()?;
                self.call(async |_| standby::run(args, config, output).await)
            }
            Command::Link(args) => self.call(async |client| link::run(args, &client, output).await),
            Command::Cluster(args) => {
                self.call(async |client| cluster::run(args, &client, output).await)
            }
            Command::Node(args) => self.call(async |client| node::run(args, &client, output).await),
            Command::Backup(args) => {
                self.call(async |client| backup::run(args, &client, output).await)
            }
            Command::Recover(args) => {
                self.call(async |client| recover::run(args, &client, output).await)
            }
            Command::Bench(args) => bench::run(args, &self.remote, output),
            Command::Context(args) => context::run(args, output),
            Command::Keygen(args) => keygen::run(args, output),
            Command::User(args) => self.call(async |client| user::run(args, &client, output).await),
            Command::Errors(args) => errors::run(args, output),
            Command::Completions(args) => completions::run(args, output),
            Command::Manual(args) => manual::run(args),
            Command::Config(args) => config::run(args, output),
            Command::Log(args) => log::run(args, output),
            Command::Doctor(args) => doctor::run(args, &self.remote, output),
            Command::Demo(args) => demo::run(args, output),
            Command::Dev(args) => dev::run(args, output),
            Command::Serve(args) => serve::run(args),
        }
    }

    /// Runs a command with a client.
    fn call<T: Into<ExitStatus>>(
        &self,
        command: impl AsyncFnOnce(Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<ExitStatus> {
        Ok(self.remote.run(command)?.into())
    }

    /// Returns the format for data other than records. Exits if the format is for records only.
    fn format(&self) -> Format {
        let prints_records = matches!(self.command, Command::Consume(_));
        match &self.output {
            None => Format::Table,
            Some(Printing::Format(format)) => *format,
            Some(Printing::Raw | Printing::Template(_)) if prints_records => Format::Table,
            Some(Printing::Raw | Printing::Template(_)) => {
                let message = "this command prints a table or json: use -o table or -o json";
                Self::command().error(ErrorKind::InvalidValue, message).exit()
            }
        }
    }
}

/// The result of a command that did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExitStatus {
    Good,
    Bad,
    Misconfigured,
    Differs,
}

impl From<()> for ExitStatus {
    fn from((): ()) -> Self {
        Self::Good
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let source = error.root_cause().downcast_ref::<io::Error>();
    source.is_some_and(|source| source.kind() == io::ErrorKind::BrokenPipe)
}

/// Returns the lines that report an error: the error, its causes and a hint.
fn report(error: &anyhow::Error) -> String {
    let message = secret::hide(&message(error));
    // An error of this machine can have several lines. That of a server can repeat a client's text.
    let message =
        if remote_error(error).is_some() { printable(&message) } else { (&message).into() };
    let hint = |advice| format!("\nhint: {}", printable(&secret::hide(advice)));
    format!("error: {message}{}", advice(error).map_or_default(hint))
}

/// Returns the error and its causes, except causes that its text contains already.
fn message(error: &anyhow::Error) -> String {
    let mut message = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !message.contains(&cause) {
            message = format!("{message}: {cause}");
        }
    }
    message
}

fn exit_code(error: &anyhow::Error) -> u8 {
    if let Some(error) = remote_error(error) {
        return remote_exit_code(error);
    }
    if error.is::<Diagnosis>() {
        return EXIT_UNAVAILABLE;
    }
    if let Some(refused) = error.downcast_ref::<definitions::apply::Refused>() {
        return refused.exit_code;
    }
    if error.is::<creation::Exists>() {
        return EXIT_PRECONDITION;
    }
    if error.is::<errors::UnknownReason>()
        || error.is::<context::UnknownContext>()
        || error.is::<exchange::UnknownExchange>()
    {
        return EXIT_NOT_FOUND;
    }
    if error.is::<server_config::Error>()
        || error.is::<connection::InvalidVariable>()
        || error.is::<connection::InvalidAuthorities>()
        || error.is::<connection::UnreadableToken>()
    {
        return EXIT_USAGE;
    }
    match error.downcast_ref::<Error>() {
        Some(Error::UnknownLog { .. }) => EXIT_NOT_FOUND,
        Some(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            EXIT_NOT_FOUND
        }
        _ => EXIT_FAILED,
    }
}

fn remote_exit_code(error: &client::Error) -> u8 {
    use client::Error as E;
    match error {
        E::NotFound(_) | E::OffsetOutOfRange(_) => EXIT_NOT_FOUND,
        E::Unavailable(_) | E::ResourceExhausted(_) | E::OutcomeUnknown(_) => EXIT_UNAVAILABLE,
        E::FailedPrecondition(_) | E::AlreadyExists(_) | E::Fenced(_) | E::ConditionFailed(_) => {
            EXIT_PRECONDITION
        }
        E::StalePosition(_) => EXIT_PRECONDITION,
        E::Undelivered { cause, .. } => cause.as_deref().map_or(EXIT_UNAVAILABLE, remote_exit_code),
        E::InvalidRequest(_) | E::DataLoss(_) | E::Internal(_) => EXIT_FAILED,
        E::Record(_) | E::CorruptBatch { .. } | E::Closed => EXIT_FAILED,
    }
}

fn remote_error(error: &anyhow::Error) -> Option<&client::Error> {
    error.downcast_ref()
}

/// Returns the next step for the user.
fn advice(error: &anyhow::Error) -> Option<&str> {
    if let Some(diagnosis) = error.downcast_ref::<Diagnosis>() {
        return Some(&diagnosis.remedy);
    }
    match error.downcast_ref::<Hint>() {
        Some(hint) => Some(&hint.text),
        None => match remote_error(error) {
            Some(error) if is_future_time(error) => {
                Some("add --allow-future to skip all existing records")
            }
            // The message of this reason has its own remedy.
            Some(error) if error.reason() == client::ErrorReason::FailedPrecondition => None,
            Some(error) => error.hint(),
            None => storage_advice(storage_error(error)?),
        },
    }
}

/// Returns true if the server refused a start time because it is in the future.
fn is_future_time(error: &client::Error) -> bool {
    let metadata = error.failure().map(|failure| &failure.metadata);
    metadata.and_then(|values| values.get("field")).is_some_and(|field| field == "time_ms")
}

fn storage_error(error: &anyhow::Error) -> Option<&Error> {
    match error.downcast_ref() {
        Some(ServeError::Storage(error)) => Some(error),
        _ => error.downcast_ref(),
    }
}

fn storage_advice(error: &Error) -> Option<&'static str> {
    match error {
        Error::UnknownLog { .. } => Some("list all logs with `quipu log stats DIR`"),
        Error::Io { source, .. } => match source.kind() {
            io::ErrorKind::NotFound => Some("check the path: it is the server's data directory"),
            io::ErrorKind::PermissionDenied => {
                Some("run this as the user that owns the data directory")
            }
            _ => None,
        },
        Error::NotADataDirectory { .. } => Some(
            "use a data directory (it has a file format.toml), a directory logs/<id> in it, or a \
             .seg file",
        ),
        _ => None,
    }
}
