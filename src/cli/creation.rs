//! What each `create` command does if its object exists: it fails with exit code 5, unless it has
//! `--if-not-exists`.

use quipu_client::Error;

/// The option of all commands that create an object.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct IfExists {
    /// Succeed if the name exists, and change nothing; `quipu apply` also compares the settings
    #[arg(long)]
    if_not_exists: bool,
}

/// An object exists, although the cluster would not report that as an error.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Exists(pub(super) String);

impl IfExists {
    /// Returns true if a creation has failed because its object exists, and the user accepts that.
    pub(super) fn accepts<T>(self, created: &Result<T, Error>) -> bool {
        self.if_not_exists && matches!(created, Err(Error::AlreadyExists(_)))
    }

    /// Returns the result line for an object that exists.
    ///
    /// # Errors
    /// The user does not accept that.
    pub(super) fn found(self, kind: &str, name: &str) -> Result<String, Exists> {
        let text = format!("{kind} {name} exists already");
        if self.if_not_exists {
            Ok(text)
        } else {
            Err(Exists(format!("{text}; to accept that, add --if-not-exists")))
        }
    }
}
