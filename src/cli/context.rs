//! `quipu context`: names for clusters.
//!
//! The contexts are in `quipu/contexts.toml` below the user's configuration directory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use quipu_engine::storage::fs::Fs as _;
use quipu_engine::storage::fs::os::{OsFs, read_whole, replace};
use quipu_protocol::advice;
use quipu_protocol::types::input::read_text;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::connection::{SYSTEM_AUTHORITIES, parse_server, read_token};
use super::output::{Format, Output, Table, tell};
use super::{ExitStatus, completions};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// List all contexts
    List,
    /// Add a context, or replace its addresses and files
    Add {
        /// Name: letters, digits, - and _
        #[arg(value_parser = parse_name)]
        name: String,
        /// Addresses of the cluster's nodes
        #[arg(value_name = "HOST:PORT[,…]", value_delimiter = ',', required = true,
            value_parser = parse_server)]
        servers: Vec<String>,
        /// CA certificates for TLS: the cluster's `ca.crt`, or `system`
        #[arg(long, value_name = "FILE")]
        ca: Option<String>,
        /// File containing your token
        #[arg(long, value_name = "FILE")]
        token: Option<String>,
    },
    /// Select the context for all later commands
    Use {
        /// The context
        #[arg(add = completions::contexts())]
        name: String,
    },
    /// Remove a context
    Remove {
        /// The context
        #[arg(add = completions::contexts())]
        name: String,
    },
}

const AFTER_HELP: &str = "\
A command uses the first of: --server, --context, QUIPU_SERVER, QUIPU_CONTEXT, the
selected context, 127.0.0.1:7401.

Examples:
  quipu context add prod log-1:7401,log-2:7401,log-3:7401
  quipu context add secure log-1:7401 --ca tls/ca.crt --token shop.token
  quipu context use prod
  quipu topic list --context staging

JSON: list [{name, servers, ca, token, is_selected}]; token is the path of the file
      add {added}, use {selected}, remove {removed}";

/// The name does not belong to a context.
#[derive(Debug, thiserror::Error)]
#[error("unknown context `{0}`: `quipu context list` shows all")]
pub(super) struct UnknownContext(String);

/// The content of the file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Contexts {
    selected: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Cluster>,
}

/// The addresses of a cluster, and the files with the certificates for TLS and with the token.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Cluster {
    pub(super) servers: Vec<String>,
    pub(super) ca: Option<String>,
    pub(super) token: Option<String>,
}

impl Cluster {
    /// Returns a cluster without TLS.
    pub(super) fn open(servers: Vec<String>) -> Self {
        Self { servers, ca: None, token: None }
    }
}

impl Contexts {
    /// Reads the file. Without a file there are no contexts.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid.
    pub(super) fn load() -> anyhow::Result<Self> {
        let Some(path) = path(|name| std::env::var_os(name)) else { return Ok(Self::default()) };
        let text = match read_text(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        };
        // The library's own text quotes the line, in which a user may have put a token.
        toml::from_str(&text).map_err(|error| {
            let before = &text[..error.span().unwrap_or_default().start];
            let line = before.matches('\n').count() + 1;
            anyhow!("invalid file {}, line {line}: {}", path.display(), error.message())
        })
    }

    /// Returns the cluster of a context.
    pub(super) fn get(&self, name: &str) -> Result<&Cluster, UnknownContext> {
        self.contexts.get(name).ok_or_else(|| UnknownContext(name.to_owned()))
    }

    /// Returns the names of all contexts.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.contexts.keys().map(String::as_str)
    }

    /// Returns the name of the selected context.
    pub(super) fn selected(&self) -> Option<&str> {
        self.selected.as_deref()
    }

    fn save(&self) -> anyhow::Result<()> {
        let path = path(|name| std::env::var_os(name)).context("HOME is not set")?;
        let dir = path.parent().unwrap_or(Path::new("."));
        let saved = OsFs::new().create_dir_all(dir).and_then(|()| replace(&path, &self.to_toml()));
        saved.with_context(|| format!("cannot write {}", path.display()))
    }

    fn to_toml(&self) -> String {
        // A list of strings in JSON is one in TOML, too.
        let list = |servers: &[String]| serde_json::to_string(servers).expect("strings are valid");
        let line = |key: &str, path: &Option<String>| match path {
            Some(path) => format!("{key} = {}\n", json!(path)),
            None => String::new(),
        };
        let selected = self.selected.iter().map(|name| format!("selected = {}\n", json!(name)));
        let contexts = self.contexts.iter().map(|(name, Cluster { servers, ca, token })| {
            let files = line("ca", ca) + &line("token", token);
            // A name from an editor can need quotes.
            let name = parse_name(name).unwrap_or_else(|_| json!(name).to_string());
            format!("\n[contexts.{name}]\nservers = {}\n{files}", list(servers))
        });
        selected.chain(contexts).collect()
    }
}

/// Returns the path of the file. `None` without a home directory.
fn path(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let directory = |name| variable(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let config = directory("XDG_CONFIG_HOME")
        .or_else(|| directory("HOME").map(|home| home.join(".config")))?;
    Some(config.join("quipu/contexts.toml"))
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if !text.is_empty() && text.chars().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err("use letters, digits, - and _".to_owned())
    }
}

#[derive(Serialize)]
struct Listed<'a> {
    name: &'a str,
    servers: &'a [String],
    ca: Option<&'a str>,
    token: Option<&'a str>,
    is_selected: bool,
}

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let mut contexts = Contexts::load()?;
    match &args.command {
        Subcommand::List => print(&contexts, output)?,
        Subcommand::Add { name, servers, ca, token } => {
            let ca = ca.as_deref().map(absolute).transpose()?;
            token.as_deref().map(read_token).transpose()?;
            let token = token.as_deref().map(absolute).transpose()?;
            let cluster = Cluster { servers: servers.clone(), ca, token };
            contexts.contexts.insert(name.clone(), cluster);
            contexts.save()?;
            let text = advice!("added {name}; select it with `quipu context use {name}`", name);
            output.result(&json!({ "added": name }), &text)?;
        }
        Subcommand::Use { name } => {
            contexts.get(name)?;
            contexts.selected = Some(name.clone());
            contexts.save()?;
            output.result(&json!({ "selected": name }), &format!("selected {name}"))?;
            let is_set =
                |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
            if let Some(variable) = ["QUIPU_SERVER", "QUIPU_CONTEXT"].into_iter().find(is_set) {
                tell(format!("{variable} is set and takes precedence: run `unset {variable}`"));
            }
        }
        Subcommand::Remove { name } => {
            contexts.get(name)?;
            contexts.contexts.remove(name);
            contexts.selected.take_if(|selected| selected == name);
            contexts.save()?;
            output.result(&json!({ "removed": name }), &format!("removed {name}"))?;
        }
    }
    Ok(ExitStatus::Good)
}

/// Returns the absolute path of a file, because commands run in any directory.
fn absolute(ca: &str) -> anyhow::Result<String> {
    if ca == SYSTEM_AUTHORITIES {
        return Ok(ca.to_owned());
    }
    let path = std::path::absolute(ca).with_context(|| format!("invalid path {ca}"))?;
    read_whole(&path).with_context(|| format!("cannot read {}", path.display()))?;
    path.into_os_string().into_string().ok().context("the path is not UTF-8")
}

fn print(contexts: &Contexts, output: &mut Output) -> anyhow::Result<()> {
    let rows = contexts.contexts.iter().map(|(name, cluster)| Listed {
        name,
        servers: &cluster.servers,
        ca: cluster.ca.as_deref(),
        token: cluster.token.as_deref(),
        is_selected: contexts.selected.as_ref() == Some(name),
    });
    if output.format == Format::Json {
        return output.json(&rows.collect::<Vec<_>>());
    }
    let mut table = Table::new(&["SELECTED", "NAME", "SERVERS"]);
    for row in rows {
        let mark = if row.is_selected { "*" } else { "" };
        table.push(vec![mark.to_owned(), row.name.to_owned(), row.servers.join(", ")]);
    }
    table.print(output, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_file_is_read_as_the_same_contexts() {
        let cluster = |servers: &[&str], ca: Option<&str>| Cluster {
            servers: servers.iter().map(|server| (*server).to_owned()).collect(),
            ca: ca.map(str::to_owned),
            token: ca.map(|ca| ca.replace("ca.crt", "shop.token")),
        };
        let contexts = Contexts {
            selected: Some("prod".into()),
            contexts: BTreeMap::from([
                ("prod".into(), cluster(&["a:1", "b:2"], Some("/x/ca.crt"))),
                ("test-1".into(), cluster(&["c:3"], None)),
                ("eu.west 1".into(), cluster(&["d:4"], None)),
            ]),
        };
        let read: Contexts = toml::from_str(&contexts.to_toml()).unwrap();
        assert_eq!(read.selected(), Some("prod"));
        assert_eq!(read.get("prod").unwrap().servers, ["a:1", "b:2"]);
        assert_eq!(read.get("prod").unwrap().ca.as_deref(), Some("/x/ca.crt"));
        assert_eq!(read.get("prod").unwrap().token.as_deref(), Some("/x/shop.token"));
        assert_eq!(read.get("test-1").unwrap().servers, ["c:3"]);
        assert!(read.get("test").is_err());
    }

    #[test]
    fn the_file_is_in_the_configuration_directory() {
        let of =
            |given: &'static str| path(move |name| (name == given).then(|| OsString::from("/x")));
        assert_eq!(of("XDG_CONFIG_HOME"), Some("/x/quipu/contexts.toml".into()));
        assert_eq!(of("HOME"), Some("/x/.config/quipu/contexts.toml".into()));
        assert_eq!(of("OTHER"), None);
    }
}
