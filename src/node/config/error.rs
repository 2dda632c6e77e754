//! Errors of a configuration.

use std::fmt;
use std::path::PathBuf;

use quipu_protocol::types::secret::hide;

use super::load::ValueSource;

/// An invalid configuration, with all problems that were found.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid configuration{}", Lines(.problems))]
pub struct Error {
    /// The problems in the order of the sources; at least one.
    pub problems: Vec<ConfigError>,
}

/// A problem of a configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {why}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        why: String,
    },
    /// The file is not TOML.
    #[error("{origin}: {why}")]
    Syntax {
        /// The source.
        origin: ValueSource,
        /// The error of the parser.
        why: String,
    },
    /// An unknown name, maybe mistyped.
    #[error("{origin}: unknown {what} `{name}`{}", .suggestion.as_deref().unwrap_or_default())]
    Unknown {
        /// The source.
        origin: ValueSource,
        /// `key` or `variable`.
        what: &'static str,
        /// The name.
        name: String,
        /// Advice that begins with a semicolon.
        suggestion: Option<String>,
    },
    /// A value that is not allowed.
    #[error("{origin}: invalid {key} `{found}`: expected {allowed}")]
    InvalidValue {
        /// The key.
        key: &'static str,
        /// The source.
        origin: ValueSource,
        /// The value.
        found: String,
        /// The allowed values.
        allowed: String,
    },
    /// A required key that is not set.
    #[error("{key} is required: set --{flag}, {variable} or the key in the file")]
    Missing {
        /// The key.
        key: &'static str,
        /// The flag.
        flag: String,
        /// The environment variable.
        variable: String,
    },
    /// A value that contradicts the value of another key.
    #[error("invalid {key} {value} ({origin}): {why}")]
    Conflict {
        /// The key.
        key: &'static str,
        /// The value.
        value: String,
        /// The source of the value.
        origin: ValueSource,
        /// The reason, and a remedy.
        why: String,
    },
}

struct Lines<'a>(&'a [ConfigError]);

impl fmt::Display for Lines<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|problem| write!(f, "\n  {}", hide(&problem.to_string())))?;
        if self.0.iter().all(|problem| matches!(problem, ConfigError::Missing { .. })) {
            f.write_str("\n  To try Quipu without a configuration, run `quipu dev`")
        } else {
            Ok(())
        }
    }
}
