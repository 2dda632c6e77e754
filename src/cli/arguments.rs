//! Parses the command line, and reports why it is invalid.

use std::io::Write as _;
use std::str::FromStr;

use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory as _, FromArgMatches as _};
use quipu_protocol::types::secret;

use super::output::tell_lines;
use super::{Cli, other_tools};

/// Stands for the spaces of an example while clap wraps the help, so that it can be pasted.
const NO_BREAK: &str = "\u{a0}";

/// Returns the arguments of the process. Exits if they are invalid, or ask for help.
pub(super) fn parse() -> Cli {
    let mut command = with_unbroken_examples(ignoring_case(Cli::command()));
    let parsed = command.try_get_matches_from_mut(std::env::args_os()).and_then(|mut matches| {
        Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
    });
    parsed.unwrap_or_else(|error| exit_with_usage(error))
}

/// Parses an item of a comma-separated list, without the space around it.
pub(super) fn item<T: FromStr>(text: &str) -> Result<T, T::Err> {
    text.trim().parse()
}

/// Lets each option with a fixed set of words accept them in any letter case.
fn ignoring_case(command: Command) -> Command {
    let command = command.mut_args(|option| {
        let takes_values = option.get_action().takes_values();
        option.ignore_case(takes_values)
    });
    command.mut_subcommands(ignoring_case)
}

fn with_unbroken_examples(command: Command) -> Command {
    let command = command.mut_subcommands(with_unbroken_examples);
    let Some(notes) = command.get_after_help().map(ToString::to_string) else { return command };
    let protect = |line: &str| {
        let is_example = line.starts_with("  ") && line.contains("quipu ");
        if is_example { line.replace(' ', NO_BREAK) } else { line.to_owned() }
    };
    command.after_help(notes.split_inclusive('\n').map(protect).collect::<String>())
}

/// Prints why the arguments are invalid, or the requested help, and exits.
fn exit_with_usage(mut error: clap::Error) -> ! {
    if !error.use_stderr() {
        let help = error.render().ansi().to_string().replace(NO_BREAK, " ");
        // The reader of a pipe may have seen enough.
        let _ = write!(anstream::stdout(), "{help}");
        std::process::exit(error.exit_code());
    }
    let args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    let args = Vec::from_iter(args);
    let hint = other_tools::hint(&args);
    if hint.is_some() {
        // These tips only compare spellings, and would contradict the hint.
        error.remove(ContextKind::Suggested);
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::SuggestedSubcommand);
    }
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand]
    {
        if let Some(ContextValue::String(given)) = error.get(kind) {
            let shown = without_login_and_path(given);
            error.insert(kind, ContextValue::String(shown));
        }
    }
    let hint = hint.map_or_default(|command| format!("\nhint: {command}\n"));
    let mut text = secret::hide(&format!("{}{hint}", error.render()));
    // A list is split before its items are checked, so a comma can cut a password off its `@`.
    for (item, _) in args.iter().filter_map(|arg| arg.rsplit_once('@')?.0.split_once(',')) {
        if let Some((_, password)) = item.rsplit_once(':')
            && password.contains(|c: char| !c.is_ascii_digit())
        {
            text = text.replace(&format!(":{password}"), ":***");
        }
    }
    tell_lines(&text.replace(NO_BREAK, " "));
    std::process::exit(error.exit_code())
}

/// Hides the parts of a misplaced argument that can be secret, but have no form by which
/// [`secret::hide`] could tell: the password in `user:password@host`, and the path of a webhook.
fn without_login_and_path(argument: &str) -> String {
    match argument.split_once("://") {
        Some((scheme, rest)) => match rest.rsplit('@').next().and_then(|it| it.split_once('/')) {
            Some((host, path)) if scheme.contains("http") && !path.is_empty() => {
                format!("{scheme}://{host}/***")
            }
            _ => argument.to_owned(),
        },
        None => match argument.rsplit_once('@') {
            Some((login, host)) if login.contains(':') && !login.starts_with(char::is_numeric) => {
                format!("***@{host}")
            }
            _ => argument.to_owned(),
        },
    }
}
