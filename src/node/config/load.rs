//! Combines the sources: defaults, the file, the environment and flags. Later sources override
//! earlier ones.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};

use quipu_protocol::types::input::unquoted;

use super::args::Args;
use super::error::{ConfigError, Error};
use super::key::{DefaultValue, Key, Value};
use super::server::ServerConfig;
use super::suggest::nearest;
use super::table::KEYS;
use super::{check, file};

const PREFIX: &str = "QUIPU_";
const FILE_VARIABLE: &str = "QUIPU_CONFIG";
/// Variables of the client commands. A server ignores them.
const FOREIGN_VARIABLES: [&str; 7] = [
    "QUIPU_CA",
    "QUIPU_CLIENT_CERT",
    "QUIPU_CLIENT_KEY",
    "QUIPU_CONTEXT",
    "QUIPU_SERVER",
    "QUIPU_TOKEN",
    "QUIPU_TRACEPARENT",
];

/// A valid configuration.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The values.
    pub config: ServerConfig,
    /// The values of all keys with their sources, in the order of [`KEYS`].
    pub settings: Vec<Setting>,
}

/// The value of a key and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The name of the key.
    pub name: &'static str,
    /// The value; `None` if the key has none.
    pub value: Option<Value>,
    /// The source of the value.
    pub origin: ValueSource,
}

/// The source of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueSource {
    /// The default.
    Default,
    /// A file and a line.
    File(PathBuf, usize),
    /// An environment variable.
    Variable(String),
    /// A flag with its dashes.
    Flag(String),
}

impl fmt::Display for ValueSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) | Self::Flag(name) => f.write_str(name),
        }
    }
}

/// Loads the configuration of a server. `variables` is the environment; variables that do not start
/// with `QUIPU_` are ignored.
///
/// # Errors
/// [`Error`] with all problems.
pub fn load(
    args: &Args,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Loaded, Error> {
    let mut layers = ConfigBuilder::defaults();
    let mut variables: Vec<_> = variables.into_iter().filter_map(own_variable).collect();
    variables.sort();
    let from_variable = variables.iter().find(|(name, _)| name == FILE_VARIABLE);
    let from_variable =
        from_variable.map(|(_, path)| path.to_str().map_or(path.into(), |it| unquoted(it).into()));
    let path = args.config.clone().or(from_variable);
    if let Some(path) = path {
        layers.file(&path);
    }
    for (name, text) in &variables {
        layers.variable(name, text);
    }
    for (name, text) in &args.given {
        let key = find(name).expect("flags are made from the table");
        layers.set(key, Ok(text.clone()), ValueSource::Flag(format!("--{}", key.flag())));
    }
    check::complete(&mut layers);
    layers.finish()
}

/// Returns the configuration of node 1, alone in its cluster, with all defaults.
pub(super) fn single_node() -> ServerConfig {
    let given = [("node_id", "1"), ("data_dir", "quipu-data"), ("seeds", "1@127.0.0.1:7501")]
        .map(|(name, text)| (name, text.to_owned()))
        .into();
    let args = Args { config: None, given };
    load(&args, []).expect("the defaults are valid").config
}

/// The configuration after some of the sources were applied.
pub(super) struct ConfigBuilder {
    pub(super) config: ServerConfig,
    /// One setting for each key, in the order of [`KEYS`].
    pub(super) settings: Vec<Setting>,
    pub(super) problems: Vec<ConfigError>,
}

impl ConfigBuilder {
    fn defaults() -> Self {
        let unset =
            |key: &Key| Setting { name: key.name, value: None, origin: ValueSource::Default };
        let settings = KEYS.iter().map(unset).collect();
        let mut layers = Self { config: ServerConfig::blank(), settings, problems: Vec::new() };
        for key in KEYS {
            if let DefaultValue::Text(text) = key.fallback {
                layers.set(key, Ok(text.to_owned()), ValueSource::Default);
            }
        }
        layers
    }

    fn file(&mut self, path: &Path) {
        let entries = match file::read(path) {
            Ok(entries) => entries,
            Err(problem) => return self.problems.push(problem),
        };
        for entry in entries {
            match find(&entry.name) {
                Some(key) => self.set(key, entry.text, entry.origin),
                None => self.problems.push(unknown_key(entry.name, entry.origin)),
            }
        }
    }

    fn variable(&mut self, name: &str, text: &OsStr) {
        if name == FILE_VARIABLE || FOREIGN_VARIABLES.contains(&name) {
            return;
        }
        let Some(key) = KEYS.iter().find(|key| key.variable() == name) else {
            return self.problems.push(unknown_variable(name));
        };
        let lossy = || format!("{} (not UTF-8)", text.to_string_lossy());
        let text = text.to_str().map(|text| unquoted(text).to_owned()).ok_or_else(lossy);
        self.set(key, text, ValueSource::Variable(name.to_owned()));
    }

    /// Sets a key. An error in `text` describes a value of the wrong type.
    fn set(&mut self, key: &'static Key, text: Result<String, String>, origin: ValueSource) {
        let value = text.as_ref().ok().and_then(|text| key.apply(text, &mut self.config));
        let Some(value) = value else {
            let found = text.unwrap_or_else(|found| found);
            let allowed = match key.unit().ambiguity(&found) {
                Some(ambiguity) => format!("{} ({ambiguity})", key.allowed()),
                None => key.allowed(),
            };
            let key = key.name;
            return self.problems.push(ConfigError::InvalidValue { key, origin, found, allowed });
        };
        *self.setting_mut(key.name) = Setting { name: key.name, value: Some(value), origin };
    }

    pub(super) fn setting(&self, name: &str) -> &Setting {
        let setting = self.settings.iter().find(|setting| setting.name == name);
        setting.expect("each key has a setting")
    }

    /// Records a derived value for a key that is not set.
    pub(super) fn derive(&mut self, name: &str, value: Value) {
        let setting = self.setting_mut(name);
        assert_eq!(
            setting.origin,
            ValueSource::Default,
            "{name} is set, so its value cannot be derived"
        );
        setting.value = Some(value);
    }

    fn setting_mut(&mut self, name: &str) -> &mut Setting {
        let setting = self.settings.iter_mut().find(|setting| setting.name == name);
        setting.expect("each key has a setting")
    }

    fn finish(self) -> Result<Loaded, Error> {
        if !self.problems.is_empty() {
            return Err(Error { problems: self.problems });
        }
        Ok(Loaded { config: self.config, settings: self.settings })
    }
}

pub(super) fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

fn own_variable((name, text): (OsString, OsString)) -> Option<(String, OsString)> {
    let name = name.to_string_lossy().into_owned();
    name.starts_with(PREFIX).then_some((name, text))
}

fn unknown_key(name: String, origin: ValueSource) -> ConfigError {
    // The key may be in the wrong section.
    let short = name.rsplit('.').next().unwrap_or(&name);
    let moved = KEYS.iter().find(|key| key.short_name() == short).map(|key| key.name);
    let meant = moved.or_else(|| nearest(&name, KEYS.iter().map(|key| key.name), edits_max(&name)));
    let suggestion = meant.map(|meant| format!("; did you mean `{meant}`?"));
    ConfigError::Unknown { origin, what: "key", name, suggestion }
}

/// Returns the number of edits after which a key is no longer similar to `name`.
fn edits_max(name: &str) -> usize {
    (name.len() / 4).max(1)
}

/// Returns the error for a variable with the prefix `QUIPU_` that belongs to no key. The error has
/// a hint: a similar name, or that Kubernetes has probably set the variable.
fn unknown_variable(name: &str) -> ConfigError {
    let known: Vec<_> = KEYS.iter().map(Key::variable).chain([FILE_VARIABLE.to_owned()]).collect();
    let suggestion = if is_service_link(name) {
        "; Kubernetes sets it for a service: set `enableServiceLinks: false` in the pod".to_owned()
    } else {
        let meant = nearest(name, known.iter().map(String::as_str), edits_max(name))
            .map(|meant| format!("; did you mean `{meant}`?"));
        let advice = "; the prefix QUIPU_ is reserved for the server, see `quipu serve --help`";
        meant.unwrap_or_else(|| advice.to_owned())
    };
    let origin = ValueSource::Variable("environment".to_owned());
    let name = name.to_owned();
    ConfigError::Unknown { origin, what: "variable", name, suggestion: Some(suggestion) }
}

/// Returns true for a variable that Kubernetes sets in every pod for a service called `quipu-x`:
/// `QUIPU_X_PORT`, `QUIPU_X_SERVICE_HOST` and more.
fn is_service_link(name: &str) -> bool {
    name.contains("_SERVICE_HOST") || name.contains("_SERVICE_PORT") || name.contains("_PORT")
}
