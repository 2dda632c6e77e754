//! Lets a Kafka client read from a follower in its own rack (KIP-392), because clouds charge for
//! traffic between zones.
//!
//! A client with `client.rack` asks the leader first. The leader names a follower in that rack, and
//! the client reads from the follower until the follower sends an error.
//!
//! # Invariants
//! * **A follower sends only what it knows to be committed.** It reads below its own high
//!   watermark, and removes aborted records with the same code as a leader.
//! * **Only the leader decides that an offset is out of range.** That error makes clients reset
//!   their offset, and a follower can lag, or have deleted more records. So a follower asks the
//!   leader for each offset that it lacks.
//! * **A follower that does not hear the leader sends its clients back.** They would otherwise wait
//!   for records forever.

use std::time::Duration;

use quipu_api::gate::{PartitionReader, Replica};
use quipu_engine::cluster::command::{Partition, topic_of};
use quipu_engine::cluster::{PartitionHealth, State};
use quipu_engine::wait;
use quipu_protocol::types::{LogId, ReplicaId};
use tokio::time::Instant;

use super::client::Client;

/// Time for which a request waits until the followers on this node know of the commits that their
/// leaders have shown.
pub(super) const CATCH_UP_TIME: Duration = Duration::from_millis(300);

/// Returns the broker id of the follower from which a client in `rack` should read a partition that
/// this node leads.
pub(super) fn preferred(client: &Client, reader: &PartitionReader, rack: &str) -> Option<i32> {
    if rack.is_empty() || client.is_forwarded {
        return None;
    }
    let node = client.server.gate.topology();
    let state = reader.state();
    let own = state.node(node.id())?;
    if own.rack == rack {
        // The leader itself is in the rack of the client.
        return None;
    }
    let (partition, health) = health(client, &state, reader.target().log)?;
    let brokers = client.brokers();
    for replica in &partition.replicas {
        let Some(other) = state.node(ReplicaId(*replica).node()) else { continue };
        if other.rack != rack {
            continue;
        }
        let id = other.node_id();
        if brokers.id(id) == brokers.id(node.id()) {
            // The client cannot tell the two nodes apart.
            continue;
        }
        if !partition.stays_on(id) {
            // The replica is moving to another node.
            continue;
        }
        if health.unavailable(id).is_none() && node.may_lead(id) {
            return Some(brokers.id(id));
        }
    }
    None
}

/// Returns the follower of a partition on this node, if that follower may serve a client in `rack`.
pub(super) fn local(client: &Client, reader: &PartitionReader, rack: &str) -> Option<Replica> {
    if rack.is_empty() || client.is_forwarded {
        return None;
    }
    let gate = &client.server.gate;
    let node = gate.topology();
    let state = reader.state();
    // Behind one address, a client cannot choose its node, and any local replica saves a hop.
    if !client.sees_one_broker() && state.node(node.id())?.rack != rack {
        return None;
    }
    let (partition, health) = health(client, &state, reader.target().log)?;
    if partition.replica_on(node.id()).is_none() || health.unavailable(node.id()).is_some() {
        // This node has no replica that is in sync.
        return None;
    }
    if health.leader.is_none_or(|leader| leader.node == node.id()) {
        // No other node is known to lead the partition.
        return None;
    }
    if gate.is_draining() {
        return None;
    }
    let follower = reader.replica()?;
    // A follower that does not hear a leader would let its clients wait for records forever.
    let hears_leader = follower.status().leader.is_some();
    if !hears_leader || !follower.has_latest_records() {
        return None;
    }
    Some(follower)
}

/// Returns true if a follower can serve a read from `offset`. Waits until `deadline` if the
/// follower lags.
pub(super) async fn reaches(follower: &Replica, offset: i64, deadline: Instant) -> bool {
    if let Some(previous) = u64::try_from(offset).ok().and_then(|offset| offset.checked_sub(1)) {
        // After the deadline, the check below decides.
        wait::until(deadline, follower.wait_for_offset(previous)).await;
    }
    has_offset(follower, offset)
}

/// Returns true if a replica can serve a read from `offset` now.
pub(super) fn has_offset(replica: &Replica, offset: i64) -> bool {
    u64::try_from(offset).is_ok_and(|offset| replica.has_offset(offset))
}

fn health<'a>(
    client: &Client,
    state: &'a State,
    log: LogId,
) -> Option<(&'a Partition, PartitionHealth)> {
    let (topic, index) = topic_of(log)?;
    let partition = state.topic(topic)?.partitions.get(index as usize)?;
    Some((partition, client.server.gate.topology().health_of(log, partition)))
}
