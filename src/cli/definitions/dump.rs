//! `quipu dump`: prints the definitions of a cluster.

use quipu_client::Client;

use super::present::Present;
use super::write;
use crate::output::{Format, Output, tell};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Args {}

const AFTER_HELP: &str = "\
Prints the topics, groups, queues, exchanges, bindings and users that you may see, with the
settings that were chosen for them. It omits tokens, webhooks, offsets, mirrors, temporary queues,
Kafka's ACLs and the groups of Kafka clients.

Examples:
  quipu dump > quipu.yaml
  quipu dump | quipu --context staging apply - --dry-run

JSON: the same document, which `quipu apply` reads, too";

pub(crate) async fn run(client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let present = Present::read(client).await?;
    for queue in present.groups.values().filter(|queue| queue.webhook.is_some()) {
        tell(format!("the webhook of {} is secret, and not included", queue.name));
    }
    for user in &present.users_with_acls {
        tell(format!("the Kafka ACLs of {user} are not included"));
    }
    let document = write::definitions(&present.definitions);
    match output.format {
        Format::Json => output.json(&document),
        // The document has its own escapes for control characters.
        Format::Table => output.verbatim(&document.to_yaml()),
    }
}
