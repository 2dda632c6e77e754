//! The confirmation that a command requests before it destroys data, and its dry run.
//!
//! Without a terminal, nobody can answer, so such a command needs `--yes`. The cluster plans the
//! changes of topics, groups, exchanges, users and links, and this module only prints its plan.

use std::io::{self, IsTerminal as _};

use quipu_client::{Client, Error, ErrorDetail};
use quipu_protocol::proto::Plannable;
use quipu_protocol::proto::v1::{Change, Loss};
use serde_json::json;

use crate::api_message::ApiMessage;
use crate::connection::{with_group_hint, with_topic_hint};
use crate::output::{Output, prompt, tell, tell_lines};

/// The options of all commands that destroy data.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Confirmation {
    /// Skip the confirmation prompt; required without a terminal
    #[arg(short, long)]
    pub(super) yes: bool,
    /// Show what the command would do or lose, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// The object of a change, for the hint if it does not exist.
#[derive(Debug, Clone, Copy)]
pub(super) enum Subject<'a> {
    Topic(&'a str),
    Group(&'a str),
    Other,
}

/// The consent of the user to changes.
#[derive(Debug)]
pub(super) struct Approval {
    /// `None` if the user accepts any loss.
    accepted: Option<Vec<Loss>>,
}

/// The user did not type `yes`.
#[derive(Debug, thiserror::Error)]
#[error("not confirmed: nothing was changed")]
pub(super) struct Declined;

/// Ends a command before its change, with the losses that it would have. It travels as an error so
/// that no command can continue by mistake, but the program prints it as a result.
#[derive(Debug, Default, thiserror::Error)]
#[error("dry run: nothing was changed")]
pub(super) struct DryRun(Vec<Loss>);

impl Confirmation {
    /// Returns true if the user confirms a plan that the command has printed. Without a terminal,
    /// the command must be repeated with `--yes`.
    ///
    /// # Errors
    /// The terminal cannot be read.
    pub(super) fn is_given(self, action: &str) -> io::Result<bool> {
        if self.dry_run {
            tell(DryRun::default());
            return Ok(false);
        }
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
    /// [`Declined`], [`DryRun`], or the error of `loss`. The command must then change nothing.
    pub(super) async fn request(
        self,
        loss: impl AsyncFnOnce() -> anyhow::Result<Option<String>>,
    ) -> anyhow::Result<()> {
        if self.yes && !self.dry_run {
            return Ok(());
        }
        let loss = loss().await?.map(|description| Loss { description, ..Loss::default() });
        self.review(loss.as_slice())
    }

    /// Lets the cluster plan a request, asks the user if it has losses, and executes it.
    ///
    /// # Errors
    /// Those of [`Self::approve`], and those of the request.
    pub(super) async fn change<Q: Plannable>(
        self,
        client: &Client,
        subject: Subject<'_>,
        request: Q,
    ) -> anyhow::Result<Q::Response> {
        let approval = self.approve(client, subject, vec![request.clone().into()]).await?;
        subject.explain(client, approval.call(client, request).await).await
    }

    /// Lets the cluster plan changes, and asks the user once if they have losses.
    ///
    /// # Errors
    /// [`Declined`], [`DryRun`], or the reason why a change is impossible.
    pub(super) async fn approve(
        self,
        client: &Client,
        subject: Subject<'_>,
        changes: Vec<Change>,
    ) -> anyhow::Result<Approval> {
        if self.yes && !self.dry_run {
            return Ok(Approval { accepted: None });
        }
        let mut losses = Vec::new();
        for change in changes {
            let planned = client.plan_change(change).await;
            if let Err(error) = &planned
                && error.failure().is_some_and(ErrorDetail::is_unimplemented)
            {
                // This call reports an address at which something other than a node listens.
                client.describe_cluster().await?;
                anyhow::bail!(
                    "the node runs an earlier version, which cannot preview a change, so nothing \
                     was changed; to continue without a preview, add --yes"
                );
            }
            losses.extend(subject.explain(client, planned).await?);
        }
        self.review(&losses)?;
        Ok(Approval { accepted: Some(losses) })
    }

    /// Waits until the user confirms a plan that the command has printed.
    ///
    /// # Errors
    /// [`Declined`].
    pub(super) fn ask(self) -> anyhow::Result<()> {
        if self.yes {
            return Ok(());
        }
        if !has_terminal() {
            tell("to continue, add --yes");
        }
        if has_terminal() && is_confirmed("continue")? { Ok(()) } else { Err(Declined.into()) }
    }

    fn review(self, losses: &[Loss]) -> anyhow::Result<()> {
        if self.dry_run {
            return Err(DryRun(losses.to_vec()).into());
        }
        if losses.is_empty() {
            return Ok(());
        }
        tell_lines(&describe(losses));
        self.ask()
    }
}

impl Subject<'_> {
    async fn explain<T>(self, client: &Client, result: Result<T, Error>) -> anyhow::Result<T> {
        match self {
            Self::Topic(name) => with_topic_hint(client, name, async { result }).await,
            Self::Group(name) => with_group_hint(client, name, async { result }).await,
            Self::Other => Ok(result?),
        }
    }
}

impl Approval {
    /// Executes a request. It fails if it has a loss that the user has not seen.
    pub(super) async fn call<Q: Plannable>(
        &self,
        client: &Client,
        request: Q,
    ) -> Result<Q::Response, Error> {
        let Some(accepted) = &self.accepted else { return client.call(request).await };
        let applied = client.apply_change(request.into(), accepted.clone()).await?;
        Ok(Q::response_in(applied).expect("a node answers the request that it has received"))
    }
}

impl DryRun {
    pub(super) fn print(&self, output: &mut Output) -> anyhow::Result<()> {
        let text = if self.0.is_empty() { "Nothing would be lost." } else { &describe(&self.0) };
        output.result(&json!({"dry_run": true, "losses": ApiMessage::all(&self.0)}), text)?;
        output.flush()?;
        tell(self);
        Ok(())
    }
}

fn describe(losses: &[Loss]) -> String {
    Vec::from_iter(losses.iter().map(|loss| loss.description.as_str())).join("\n")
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
