//! Gives queues their unfinished records back while a deleted mirror is copied again.

use std::sync::Arc;

use quipu_api::Context;
use quipu_api::tasks::{Failures, Task};
use quipu_api::topic::recopy::advance_queues;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Topic;
use quipu_engine::partition::Handle;
use tokio::sync::watch;

use super::wait_for_change;

pub(super) struct ContinuedQueues {
    context: Context,
    states: watch::Receiver<Arc<State>>,
}

impl ContinuedQueues {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), states: context.node().watch_state() }
    }
}

impl Task for ContinuedQueues {
    const NAME: &'static str = "link_queues";
    const EFFECT: &'static str =
        "the queues of a mirror that is copied again show their dead letters only with a worker";

    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.states.borrow_and_update().clone();
        let mut failures = Failures::default();
        if state.links().len() == 0 {
            return Ok(());
        }
        let mirrors = state.linked_topics().filter(|it| !state.former_progress(it).is_empty());
        let logs: Vec<_> = mirrors.flat_map(Topic::logs).map(|(log, _)| log).collect();
        for log in logs {
            if let Some(handle) = self.context.node().replica(log).filter(Handle::is_leader)
                && let Err(error) = advance_queues(&self.context, &handle).await
            {
                failures.add(self.context.partition_name(log), error);
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        wait_for_change(&mut self.states).await;
    }
}
