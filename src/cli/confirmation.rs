//! The confirmation that a command requests before it destroys data.
//!
//! Scripts have no terminal, so their commands run without a question.

use std::io::{self, IsTerminal as _};

/// The option of all commands that destroy data.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Confirmation {
    /// Do not ask for a confirmation
    #[arg(short, long)]
    yes: bool,
}

/// The user did not type `yes`.
#[derive(Debug, thiserror::Error)]
#[error("not confirmed: nothing was changed")]
pub(super) struct Declined;

impl Confirmation {
    /// Returns false if [`Self::request`] succeeds although nobody has agreed.
    pub(super) fn is_explicit(self) -> bool {
        self.yes || has_terminal()
    }

    /// Returns true if the user confirms a plan that the command has printed. Without a terminal,
    /// the command must be repeated with `--yes`.
    ///
    /// # Errors
    /// The terminal cannot be read.
    pub(super) fn is_given(self, action: &str) -> io::Result<bool> {
        if !self.yes && !has_terminal() {
            eprintln!("nothing was changed; to {action}, add --yes");
            return Ok(false);
        }
        let is_given = self.yes || is_confirmed(action)?;
        if !is_given {
            eprintln!("nothing was changed");
        }
        Ok(is_given)
    }

    /// Shows on a terminal what will be lost, and waits until the user confirms it. Returns at once
    /// without a terminal and with `--yes`.
    ///
    /// `loss` returns full sentences, or `None` if nothing will be lost. It does not run if the
    /// user is not asked.
    ///
    /// # Errors
    /// [`Declined`], or the error of `loss`. The command must then change nothing.
    pub(super) async fn request(
        self,
        loss: impl AsyncFnOnce() -> anyhow::Result<Option<String>>,
    ) -> anyhow::Result<()> {
        if self.yes || !has_terminal() {
            return Ok(());
        }
        let Some(loss) = loss().await? else { return Ok(()) };
        eprintln!("{loss}");
        if is_confirmed("continue")? { Ok(()) } else { Err(Declined.into()) }
    }
}

fn is_confirmed(action: &str) -> io::Result<bool> {
    eprint!("Type yes to {action}: ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim() == "yes")
}

fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}
