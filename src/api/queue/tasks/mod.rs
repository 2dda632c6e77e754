//! The work that queues do in the background, whether or not a worker is connected.
//!
//! | file | purpose |
//! |---|---|
//! | `scan` | finds the matching records of filtered queues |
//! | `upkeep` | drops expired and excess records, and starts the routing of dead letters |
//! | `dead_letters` | publishes dead letters to their exchange |
//! | `sqs_retention` | drops the expired messages of SQS dead-letter queues |
//! | `webhook/` | sends the records of queues to HTTP endpoints |

mod dead_letters;
mod scan;
mod sqs_retention;
mod upkeep;
mod webhook;

use tokio::task::JoinSet;

pub use self::webhook::wait_for_webhooks;
use crate::Context;
use crate::outbound::http_client::Connector;

/// Adds the background tasks of queues to `tasks`.
pub fn start(context: &Context, webhooks: Connector, tasks: &mut JoinSet<()>) {
    let runner = context.runner();
    tasks.spawn(runner.guard("queue_scans", scan::scan_queues(context.clone())));
    tasks.spawn(runner.guard("queue_upkeeps", upkeep::keep_up_queues(context.clone())));
    tasks.spawn(runner.run(sqs_retention::SqsRetention(context.clone())));
    tasks.spawn(runner.guard("webhooks", webhook::send_queues(context.clone(), webhooks)));
}
