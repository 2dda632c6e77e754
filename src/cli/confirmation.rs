//! The confirmation that a command requests before it destroys data.
//!
//! Without a terminal, nobody can answer, so such a command needs `--yes`.

use std::io::{self, IsTerminal as _};

use crate::output::{prompt, tell, tell_lines};

/// The option of all commands that destroy data.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Confirmation {
    /// Skip the confirmation prompt; required without a terminal
    #[arg(short, long)]
    yes: bool,
}

/// The user did not type `yes`.
#[derive(Debug, thiserror::Error)]
#[error("not confirmed: nothing was changed")]
pub(super) struct Declined;

impl Confirmation {
    /// Returns true if the user confirms a plan that the command has printed. Without a terminal,
    /// the command must be repeated with `--yes`.
    ///
    /// # Errors
    /// The terminal cannot be read.
    pub(super) fn is_given(self, action: &str) -> io::Result<bool> {
        if !self.yes && !has_terminal() {
            tell(format!("nothing was changed; to {action}, add --yes"));
            return Ok(false);
        }
        let is_given = self.yes || is_confirmed(action)?;
        if !is_given {
            tell("nothing was changed");
        }
        Ok(is_given)
    }

    /// Shows what will be lost, and waits until the user confirms it. Returns at once with `--yes`.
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
        if self.yes {
            return Ok(());
        }
        let Some(loss) = loss().await? else { return Ok(()) };
        tell_lines(&loss);
        if !has_terminal() {
            tell("to continue, add --yes");
        }
        if has_terminal() && is_confirmed("continue")? { Ok(()) } else { Err(Declined.into()) }
    }
}

fn is_confirmed(action: &str) -> io::Result<bool> {
    prompt(&format!("Type yes to {action}: "));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("yes"))
}

fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}
