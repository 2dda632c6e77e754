//! `quipu config`: checks and prints the configuration of a server.

use quipu_node::config::{self, KEYS, Key, Setting, Value, ValueSource};
use serde::Serialize;
use serde_json::json;

use super::ExitStatus;
use super::output::{Format, Output, Table};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Check and print the configuration; takes the options of `quipu serve`
    Show(Box<ShowArgs>),
    /// Print an example file with every key; in JSON as {toml}
    Example,
}

const AFTER_HELP: &str = "\
Examples:
  quipu config example > quipu.toml
  quipu config show --config quipu.toml --origin
  quipu -o json config show --config quipu.toml

Exit codes: 0 valid, 2 invalid";

#[derive(Debug, clap::Args)]
struct ShowArgs {
    /// Show the source of each value
    #[arg(long)]
    origin: bool,
    #[command(flatten)]
    server: config::Args,
}

/// A setting in JSON.
#[derive(Debug, Serialize)]
struct Row<'a> {
    key: &'static str,
    value: Option<&'a Value>,
    /// `default`, `file`, `env` or `flag`.
    source: &'static str,
    /// The file with its line, the variable or the flag.
    #[serde(skip_serializing_if = "Option::is_none")]
    place: Option<String>,
}

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    match &args.command {
        Subcommand::Show(args) => show(args, output)?,
        Subcommand::Example => {
            let sample = config::sample();
            let text = sample.trim_end();
            output.result(&json!({"toml": text}), text)?;
        }
    }
    Ok(ExitStatus::Good)
}

fn show(args: &ShowArgs, output: &mut Output) -> anyhow::Result<()> {
    let loaded = config::load(&args.server, std::env::vars_os())?;
    if output.format == Format::Json {
        return output.json(&loaded.settings.iter().map(row).collect::<Vec<_>>());
    }
    let mut table = if args.origin {
        Table::new(&["KEY", "VALUE", "ORIGIN"])
    } else {
        Table::new(&["KEY", "VALUE"])
    };
    for (key, setting) in KEYS.iter().zip(&loaded.settings) {
        let mut cells = vec![key.name.to_owned(), shown(key, setting)];
        cells.extend(args.origin.then(|| setting.origin.to_string()));
        table.push(cells);
    }
    table.print(output, 0)
}

fn shown(key: &Key, setting: &Setting) -> String {
    assert_eq!(key.name, setting.name, "settings come in the order of the keys");
    let text = setting.value.as_ref().map(Value::to_string);
    text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

fn row(setting: &Setting) -> Row<'_> {
    let source = match &setting.origin {
        ValueSource::Default => "default",
        ValueSource::File(..) => "file",
        ValueSource::Variable(_) => "env",
        ValueSource::Flag(_) => "flag",
    };
    let place = (setting.origin != ValueSource::Default).then(|| setting.origin.to_string());
    Row { key: setting.name, value: setting.value.as_ref(), source, place }
}
