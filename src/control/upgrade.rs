//! Finalizes upgrades, on the leader of the metadata.
//!
//! Until then, each node can return to the earlier version. So the cluster first has to run for a
//! day in which all nodes have the new version and all replicas are healthy.
//!
//! # Invariants
//! * The day starts over whenever a node fails, so that a version that crashes can still be rolled
//!   back.

use std::time::Duration;

use quipu_api::cluster::upgrade::confirm_level;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, clock};
use quipu_engine::cluster::command::{CommandKind, Node as Registered, SetLevel};
use quipu_engine::cluster::{Node, State, tick};
use quipu_protocol::types::Level;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Minimum time by which the end of the day is delayed. Each delay is an entry of the metadata.
const DELAY_MS_MIN: i64 = 60 * 1000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Plans and finalizes upgrades while this node leads the metadata.
pub(crate) struct Finalizer {
    context: Context,
}

impl Finalizer {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone() }
    }
}

impl Task for Finalizer {
    const NAME: &'static str = "upgrade";
    const EFFECT: &'static str = "the cluster keeps the formats of the earlier version";

    /// Plans, postpones or finalizes an upgrade, as `next_command` decides, if this node leads the
    /// metadata.
    async fn step(&mut self) -> Result<(), Failures> {
        let node = self.context.node();
        if !node.leads_metadata() {
            return Ok(());
        }
        // `quipu doctor` has a rule of its own for clocks that differ.
        let Ok(time) = clock::read(node) else { return Ok(()) };
        let is_healthy = || is_healthy(node);
        let next = next_command(&node.state(), is_healthy, time.now_ms, time.before(DAY_MS));
        let Some(set) = next else { return Ok(()) };
        if set.at_ms.is_none() {
            // This command finalizes the upgrade, which cannot be undone. The versions in the
            // metadata can be outdated, so the nodes are asked first.
            confirm_level(&self.context, Level(set.level)).await?;
        }
        self.context.propose(CommandKind::SetLevel(set)).await?;
        match set.at_ms {
            None => tracing::info!(set.level, "finalized the upgrade"),
            Some(_) => tracing::info!(set.at_ms, "all nodes have the new version"),
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tick(CHECK_INTERVAL).await;
    }
}

/// Returns true if all nodes run and all replicas have all committed records.
fn is_healthy(node: &Node) -> bool {
    let state = node.state();
    let mut nodes = state.nodes().map(Registered::node_id);
    let health = node.health();
    nodes.all(|id| node.liveness().is_heard(id))
        && (health.offline, health.under_replicated) == (0, 0)
}

/// Returns the next command of an upgrade. Since `day_start_ms`, the cluster has run for a day.
///
/// A command with `at_ms` plans the end of the day. A command without it finalizes the upgrade.
fn next_command(
    state: &State,
    is_healthy: impl Fn() -> bool,
    now_ms: i64,
    day_start_ms: i64,
) -> Option<SetLevel> {
    let level = state.supported_level();
    if level <= state.level() {
        return None;
    }
    let later_ms = now_ms.saturating_add_unsigned(DAY_MS);
    let planned = state.upgrade().filter(|planned| planned.level == level.0);
    let at_ms = match planned.and_then(|planned| planned.at_ms) {
        Some(at_ms) if is_healthy() => {
            let has_passed = at_ms.saturating_sub_unsigned(DAY_MS) <= day_start_ms;
            if !has_passed {
                return None;
            }
            None
        }
        // While the cluster is unhealthy, the day begins again, but at most once in `DELAY_MS_MIN`.
        Some(at_ms) if later_ms < at_ms.saturating_add(DELAY_MS_MIN) => return None,
        _ => Some(later_ms),
    };
    Some(SetLevel { level: level.0, at_ms })
}

#[cfg(test)]
mod tests {
    use quipu_engine::cluster::command::RegisterNode;

    use super::*;

    const DAY: i64 = DAY_MS.cast_signed();

    #[test]
    fn an_upgrade_is_finalized_after_a_healthy_day_in_which_the_cluster_has_run() {
        let mut state = State::starting_after(0);
        let mut index = 0;
        let mut apply = |state: &mut State, kind: CommandKind| {
            index += 1;
            state.apply(index, 0, &kind.into()).unwrap().unwrap();
        };
        let next = Level::NEWEST.0 + 1;
        let register = |id, level| {
            let node = Registered { id, level, ..Registered::default() };
            CommandKind::RegisterNode(RegisterNode { node, is_initial: true, replaces: None })
        };
        for (id, level) in [(1, next - 1), (2, next - 1), (1, next)] {
            apply(&mut state, register(id, level));
            assert_eq!(next_command(&state, || true, 0, -DAY), None, "node 2 has the old version");
        }
        apply(&mut state, register(2, next));
        let until = |at_ms| Some(SetLevel { level: next, at_ms: Some(at_ms) });
        assert_eq!(next_command(&state, || true, 0, -DAY), until(DAY));
        apply(&mut state, CommandKind::SetLevel(until(DAY).unwrap()));
        assert_eq!(next_command(&state, || true, DAY - 1, -1), None);
        assert_eq!(next_command(&state, || false, 1_000, 1_000 - DAY), None, "a short delay");
        assert_eq!(next_command(&state, || false, 60_000, 60_000 - DAY), until(DAY + 60_000));
        assert_eq!(next_command(&state, || true, 3 * DAY, -1), None, "the cluster was off");
        let finalized = SetLevel { level: next, at_ms: None };
        assert_eq!(next_command(&state, || true, DAY, 0), Some(finalized));
    }
}
