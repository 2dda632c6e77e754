//! `quipu completions`: completion of commands, and of the names of topics, groups and contexts.
//!
//! The shell runs this program with the variable `COMPLETE` for each completion.

use std::ffi::OsStr;
use std::time::Duration;

use clap::CommandFactory as _;
use clap_complete::CompletionCandidate;
use clap_complete::engine::ArgValueCompleter;
use clap_complete::env::{CompleteEnv, Shells};
use quipu_client::Client;

use super::context::Contexts;
use super::output::Output;
use super::{Cli, ExitStatus, connection};

/// The variable with the name of the shell.
const VARIABLE: &str = "COMPLETE";
/// Time limit of the request to the cluster.
const TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The shell
    #[arg(value_parser = ["bash", "elvish", "fish", "powershell", "zsh"])]
    shell: String,
}

const AFTER_HELP: &str = "\
The script also completes the names of topics, groups and contexts.

Examples:
  quipu completions bash > /etc/bash_completion.d/quipu
  quipu completions fish > ~/.config/fish/completions/quipu.fish
  source <(quipu completions zsh)";

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let shells = Shells::builtins();
    let shell = shells.completer(&args.shell).expect("the argument is checked");
    let mut script = Vec::new();
    shell.write_registration(VARIABLE, "quipu", "quipu", "quipu", &mut script)?;
    output.bytes(&script)?;
    Ok(ExitStatus::Good)
}

/// Answers the request of a shell and exits. Returns if there is none.
pub(super) fn complete_for_shell() {
    CompleteEnv::with_factory(Cli::command).var(VARIABLE).complete();
}

/// Completes the name of a topic.
pub(super) fn topics() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        names(current, async |client, prefix| {
            let topics = client.list_topics(prefix).await.unwrap_or_default();
            topics.into_iter().map(|topic| topic.name).collect()
        })
    })
}

/// Completes the name of a consumer group.
pub(super) fn groups() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        names(current, async |client, prefix| {
            let groups = client.list_groups(prefix).await.unwrap_or_default();
            groups.into_iter().map(|group| group.name).collect()
        })
    })
}

/// Completes the name of an exchange.
pub(super) fn exchanges() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        names(current, async |client, prefix| {
            let exchanges = client.list_exchanges(prefix).await.unwrap_or_default();
            exchanges.into_iter().map(|exchange| exchange.name).collect()
        })
    })
}

/// Completes the name of a link.
pub(super) fn links() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        names(current, async |client, prefix| {
            let links = client.list_links().await.unwrap_or_default().into_iter();
            links.map(|link| link.name).filter(|name| name.starts_with(prefix)).collect()
        })
    })
}

/// Completes the name of a user.
pub(super) fn users() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        names(current, async |client, prefix| {
            let users = client.list_users().await.unwrap_or_default().into_iter();
            users.map(|user| user.name).filter(|name| name.starts_with(prefix)).collect()
        })
    })
}

/// Completes the name of a context.
pub(super) fn contexts() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        let contexts = Contexts::load().unwrap_or_default();
        let prefix = current.to_string_lossy();
        let names = contexts.names().filter(|name| name.starts_with(&*prefix));
        names.map(CompletionCandidate::new).collect()
    })
}

/// Requests names from the cluster. Without an answer there are none.
fn names(
    prefix: &OsStr,
    list: impl AsyncFnOnce(&Client, &str) -> Vec<String>,
) -> Vec<CompletionCandidate> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let line: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let config = connection::config_of_line(&line, TIMEOUT);
    let (Ok(runtime), Some(config), Some(prefix)) = (runtime, config, prefix.to_str()) else {
        return Vec::new();
    };
    let names = runtime.block_on(async {
        let Ok(client) = Client::new(config) else { return Vec::new() };
        tokio::time::timeout(TIMEOUT, list(&client, prefix)).await.unwrap_or_default()
    });
    names.into_iter().map(CompletionCandidate::new).collect()
}
