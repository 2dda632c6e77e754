//! Copies topics from other clusters: all of them for a standby, and chosen ones over a link.
//!
//! Both copy partitions in the same way. They differ in their metadata. A link creates read-only
//! mirror topics beside the cluster's own, whereas a standby has nothing of its own.
//!
//! | file | purpose |
//! |---|---|
//! | `source` | the addresses of other clusters, and the credentials for them |
//! | `schedule` | runs a mirror for each copied partition that this node leads |
//! | `mirror` | copies one partition |
//! | `reports` | reports the mirrors to their origins, and measures what they lack |
//! | `queues` | lets queues continue in a mirror that is copied again |
//! | `describe` | the state of the mirrors, collected from all nodes |
//! | `roles` | writes the roles of topics to the logs of their partitions |
//! | `origin` | the other side: sends topics and logs to other clusters |
//! | `progress` | the other side: knows what other clusters have copied and still need |
//! | `calls` | creates, lists, changes and deletes links |
//! | `loss` | what the deletion of a link or of a mirror would lose |
//! | `follow` | creates and changes the mirror topics of links |
//! | `standby/` | synchronization, switchover and failover |
//!
//! The background tasks compare the desired state with the actual one at intervals, so a missed
//! change is corrected soon. The leader of the metadata follows the other clusters, and each node
//! copies the partitions that it leads.

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod calls;
pub mod describe;
pub(crate) mod follow;
pub mod loss;
mod mirror;
pub mod origin;
pub mod progress;
mod queues;
pub mod reports;
pub(crate) mod roles;
mod schedule;
mod source;
pub mod standby;

use std::sync::Arc;
use std::time::Duration;

use quipu_api::Context;
use quipu_engine::cluster::{State, next_tick};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

/// Interval at which the background tasks compare the desired state with the actual one.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Waits for a change of the metadata. If the cluster shares topics with others, waits at most for
/// [`CHECK_INTERVAL`], because changes of leaders and timeouts cause work, too.
async fn wait_for_change(states: &mut watch::Receiver<Arc<State>>) {
    let mut changed = timeout_at(next_tick(CHECK_INTERVAL), states.changed()).await.ok();
    if changed.is_none() && !shares_topics(&states.borrow().clone()) {
        changed = Some(states.changed().await);
    }
    if let Some(Err(_)) = changed {
        // The node is stopping.
        std::future::pending::<()>().await;
    }
}

fn shares_topics(state: &State) -> bool {
    state.links().next().is_some()
        || state.pair().is_standby()
        || state.linked_topics().next().is_some()
}

/// Adds the background tasks of links and of the standby to `tasks`.
pub fn start_tasks(context: &Context, tasks: &mut JoinSet<()>) {
    let runner = context.runner();
    tasks.spawn(runner.guard("link_followers", follow::follow_links(context.clone())));
    tasks.spawn(runner.run(schedule::MirrorTasks::new(context)));
    tasks.spawn(runner.run(reports::Reporters::new(context)));
    tasks.spawn(runner.run(queues::ContinuedQueues::new(context)));
    standby::start_tasks(context, tasks);
    tasks.spawn(runner.run(roles::Roles::new(context)));
}
