//! `quipu apply`: makes a cluster match a file.
//!
//! # Invariants
//! * Nothing changes before the whole file is checked, and its plan is printed and confirmed.
//! * A step fails if it has a loss that the plan has not announced, even with `--yes`.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use quipu_client::{Client, Error};
use quipu_protocol::types::input::{decode, read_text};
use serde_json::json;

use super::document::{Mistake, Node};
use super::model::{Definitions, Kind};
use super::plan::{self, Action, Edit};
use super::present::Present;
use super::{check, rabbitmq, read};
use crate::api_message::ApiMessage;
use crate::confirmation::Confirmation;
use crate::connection::{self, with_hint};
use crate::output::{Format, Output, count, tell};
use crate::{EXIT_NOT_FOUND, EXIT_PRECONDITION, EXIT_USAGE, ExitStatus, progress};

/// Number of objects that the cluster checks at the same time.
const PREVIEWS_MAX: usize = 16;
/// Maximum number of mistakes that an error lists.
const MISTAKES_MAX: usize = 20;

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// A file as `quipu dump` prints it, or RabbitMQ's definitions.json; - for standard input
    file: PathBuf,
    /// Also delete the objects and bindings that the sections of the file do not list
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

const AFTER_HELP: &str = "\
Creates and changes topics, groups, queues, exchanges, bindings and users. It checks the whole
file, shows one plan with all losses, and asks once. A setting that the file omits returns to its
default. Nothing is recreated, and you can repeat the command after an interruption.

Examples:
  quipu dump > quipu.yaml
  quipu apply quipu.yaml
  quipu apply quipu.yaml --prune --dry-run     detect drift
  quipu apply definitions.json                 import from RabbitMQ

JSON: {dry_run, changes: [{action, kind, name, details, losses: [Loss]}], notes}
Loss is a message of the API: see proto/quipu/v1/change.proto.

Exit codes: 0 applied or equal, 2 mistake in the file, 5 the file cannot be applied to this
cluster, 6 the cluster differs (with --dry-run)";

/// A file cannot be applied.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Refused {
    text: String,
    pub(crate) exit_code: u8,
}

pub(crate) fn run(
    args: &Args,
    remote: &connection::Args,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let (wanted, notes) = args.read()?;
    remote.run(async |client| args.apply(&wanted, notes, &client, output).await)
}

impl Args {
    /// Returns the definitions in the file, and the parts of it that are left out.
    fn read(&self) -> Result<(Definitions, Vec<String>), Refused> {
        let text = text_of(&self.file).map_err(|error| Refused {
            text: format!("cannot read {}: {error}", self.file.display()),
            exit_code: if error.kind() == io::ErrorKind::NotFound {
                EXIT_NOT_FOUND
            } else {
                EXIT_USAGE
            },
        })?;
        let refuse = |mistakes| self.refuse(mistakes, EXIT_USAGE);
        let root = Node::parse(&text).map_err(|mistake| refuse(vec![mistake]))?;
        if rabbitmq::is_export(&text, &root) {
            return rabbitmq::translate(&text, &root).map_err(|mistake| refuse(vec![mistake]));
        }
        Ok((read::definitions(&root).map_err(refuse)?, Vec::new()))
    }

    async fn apply(
        &self,
        wanted: &Definitions,
        mut notes: Vec<String>,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<ExitStatus> {
        let present = Present::read(client).await?;
        let after = check::outcome(wanted, &present, self.prune);
        let mistakes = check::mistakes(wanted, &present, &after);
        if !mistakes.is_empty() {
            return Err(self.refuse(mistakes, EXIT_USAGE).into());
        }
        let mut edits = plan::edits(wanted, &present, &after)
            .map_err(|conflicts| self.refuse(conflicts, EXIT_PRECONDITION))?;
        for edit in &edits {
            notes.extend(edit.notes.iter().map(|note| format!("{}: {note}", edit.title())));
        }
        edits.retain(|edit| !edit.steps.is_empty());
        self.preview(&mut edits, client, &present).await?;
        // Other commands take a closed pipe for success, but this one has not done its work yet.
        self.print(&edits, &notes, output)
            .map_err(|error| anyhow!("cannot print the plan, so nothing was changed: {error}"))?;
        if edits.is_empty() {
            return Ok(ExitStatus::Good);
        }
        if self.confirmation.dry_run {
            tell("dry run: nothing was changed");
            return Ok(ExitStatus::Differs);
        }
        self.confirmation.ask()?;
        self.execute(&edits, client).await.map_err(|error| {
            with_hint(
                error,
                "the plan is partly applied; repeat the command to continue".to_owned(),
            )
        })?;
        tell(format!("applied {}", count(edits.len() as u64, "change")));
        Ok(ExitStatus::Good)
    }

    async fn preview(
        &self,
        edits: &mut [Edit],
        client: &Client,
        present: &Present,
    ) -> anyhow::Result<()> {
        let previews = edits.iter_mut().map(|edit| async move {
            let place = self.place_of(edit);
            for step in &mut edit.steps {
                match step.preview(client, present).await {
                    Err(error @ Error::FailedPrecondition(_)) if edit.kind == Kind::User => {
                        let hint = "list all routes in the file, or decide about them first with \
                                    `quipu user revoke` or `quipu user delete`";
                        return Err(with_hint(anyhow!(error).context(place), hint.to_owned()));
                    }
                    previewed => previewed.with_context(|| place.clone())?,
                }
            }
            Ok(())
        });
        stream::iter(previews).buffered(PREVIEWS_MAX).try_collect().await
    }

    async fn execute(&self, edits: &[Edit], client: &Client) -> anyhow::Result<()> {
        let mut steps = Vec::new();
        for edit in edits {
            steps.extend(edit.steps.iter().map(|step| (edit, step)));
        }
        steps.sort_by_key(|(_, step)| step.phase);
        let progress = progress::steps(steps.len()).with_message("applying");
        for phase in steps.chunk_by(|(_, a), (_, b)| a.phase == b.phase) {
            let running = phase.iter().map(|(edit, step)| async move {
                step.run(client).await.with_context(|| self.place_of(edit))
            });
            let mut running =
                stream::iter(running).buffer_unordered(phase[0].1.phase.concurrency());
            while running.try_next().await?.is_some() {
                progress.inc(1);
            }
        }
        progress.finish_and_clear();
        Ok(())
    }

    fn print(&self, edits: &[Edit], notes: &[String], output: &mut Output) -> anyhow::Result<()> {
        let losses =
            |edit: &Edit| Vec::from_iter(edit.steps.iter().flat_map(|it| it.losses.clone()));
        if output.format == Format::Json {
            let changes = edits.iter().map(|edit| {
                let Edit { action, kind, name, details, .. } = edit;
                let losses = ApiMessage::all(&losses(edit));
                json!({"action": action, "kind": kind.name(), "name": name, "details": details,
                    "losses": losses})
            });
            let changes = Vec::from_iter(changes);
            output.json(
                &json!({"dry_run": self.confirmation.dry_run, "changes": changes, "notes": notes}),
            )?;
            return output.flush();
        }
        for edit in edits {
            let verb = match edit.action {
                Action::Create => "+ create",
                Action::Change => "~ change",
                Action::Delete => "- delete",
            };
            output.line(&format!("{verb} {}", edit.title()))?;
            for detail in &edit.details {
                output.line(&format!("    {detail}"))?;
            }
            for loss in losses(edit) {
                output.line(&format!("  ! {}", loss.description))?;
            }
        }
        for note in notes {
            output.line(&format!("not applied: {note}"))?;
        }
        let total = |action| edits.iter().filter(|edit| edit.action == action).count();
        let lossy = edits.iter().filter(|edit| !losses(edit).is_empty()).count();
        output.line(&match edits {
            [] => "nothing to change".to_owned(),
            _ => format!(
                "{} to create, {} to change, {} to delete; {lossy} with losses",
                total(Action::Create),
                total(Action::Change),
                total(Action::Delete)
            ),
        })?;
        output.flush()
    }

    fn place_of(&self, edit: &Edit) -> String {
        match edit.line {
            0 => edit.title(),
            line => format!("{}:{line}: {}", self.file.display(), edit.title()),
        }
    }

    fn refuse(&self, mut mistakes: Vec<Mistake>, exit_code: u8) -> Refused {
        mistakes.sort();
        let file = self.file.display();
        let listed = mistakes.iter().take(MISTAKES_MAX);
        let mut lines = Vec::from_iter(listed.map(|it| format!("{file}:{}: {}", it.line, it.text)));
        if mistakes.len() > MISTAKES_MAX {
            lines.push(format!("and {} more", mistakes.len() - MISTAKES_MAX));
        }
        Refused { text: format!("{}\nnothing was changed", lines.join("\n")), exit_code }
    }
}

fn text_of(file: &Path) -> io::Result<String> {
    if file != Path::new("-") {
        return read_text(file);
    }
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes)?;
    Ok(decode(&bytes)?.into_owned())
}
