//! The decisions of a pair, without I/O.
//!
//! Each cluster watches the status of the other, and [`react`]s to it. No message commands
//! anything, so a lost or repeated one does no harm. A switchover takes these steps:
//!
//! | The cluster | sees that | and |
//! |---|---|---|
//! | standby | the operator asks | announces a switchover |
//! | primary | the standby has a new switchover | seals its definitions and its partitions |
//! | standby | it has the last definitions and all seals | asks for confirmation, with an epoch |
//! | primary | the standby asks for confirmation | becomes the standby in that epoch |
//! | standby | the peer is a standby in that epoch | becomes the primary |
//!
//! If the connection breaks, one of the clusters continues, except between the last two steps. No
//! protocol can avoid such a moment, because the last message may always be lost. The switchover
//! then completes when the connection returns, or the operator ends it with a failover.
//!
//! While the clusters cannot reach each other, the operator can make either one the primary with a
//! failover, and a standby with a [`fence`].
//!
//! # Invariants
//! * A standby takes over by itself only after the primary has given up its role for good.
//! * Of two primaries that reach each other, the one with the lower epoch yields.
//! * A standby never follows a primary that has lost data, because it would delete the only copy.

use quipu_engine::cluster::command::{Id, Meeting, Pair, PairEvent, PairRole, Peer, TakeOver};
use quipu_protocol::proto::v1::{ClusterRole, ClusterStatus, Finding};
use uuid::Uuid;

/// The subject of the findings about the pair.
pub(super) const ABOUT: &str = "standby";
/// The remedy for a standby whose primary has lost data.
pub(super) const CHOOSE_HISTORY: &str = "in the standby, run `quipu standby failover` to continue \
     with its data, or `quipu standby resync` to follow the primary and set aside what differs";

/// One cluster of a pair, with the last answer of the other.
pub(super) struct Sides<'a> {
    pub(super) cluster: Id,
    pub(super) pair: &'a Pair,
    pub(super) peer: &'a ClusterStatus,
    /// The addresses at which the peer has answered.
    pub(super) addresses: &'a [String],
}

/// Parses an id that the peer has sent. Returns `None` for an empty or invalid one.
pub(super) fn id_of(text: &str) -> Option<Id> {
    Uuid::try_parse(text).ok().map(Id::from)
}

impl Sides<'_> {
    fn peer_id(&self) -> Id {
        id_of(&self.peer.cluster_id).unwrap_or_default()
    }

    fn is_peer_standby(&self) -> bool {
        self.peer.role() == ClusterRole::Standby
    }

    fn pair_id(&self) -> Id {
        self.pair.id.unwrap_or(self.cluster)
    }

    /// Returns the reason why the cluster that has answered cannot be the peer of this one.
    pub(super) fn mismatch(&self) -> Option<Finding> {
        let name = &self.peer.name;
        let problem = |what: String, remedy: &str| Some(Finding::problem(ABOUT, what, remedy));
        if self.peer_id() == self.cluster {
            let what = "standby.peer leads to this cluster itself".to_owned();
            return problem(what, "set it to the addresses of the other cluster's nodes");
        }
        if self.pair.detached_from == Some(self.peer_id()) {
            let what = format!("this cluster was detached from {name}");
            return problem(what, "remove the setting standby.peer, or let it name a new standby");
        }
        if !self.pair.is_standby() {
            if id_of(&self.peer.pair_id).is_none_or(|id| id == self.pair_id()) {
                return None;
            }
            let what = format!("{name} has definitions of its own, and the two cannot be merged");
            let remedy = "if it is a standby that has stopped, see `quipu standby status` there; \
                          otherwise, start one of the clusters with empty data directories, which \
                          makes it the standby, or keep both with `quipu standby detach`";
            return problem(what, remedy);
        }
        match &self.pair.peer {
            None if self.is_peer_standby() => problem(
                format!("neither this cluster nor {name} is a primary"),
                "run `quipu standby failover` in the cluster that has the data, or in either if \
                 both are new",
            ),
            Some(known) if known.cluster != self.peer_id() && self.is_peer_standby() => problem(
                format!("the primary {} has been replaced by an empty cluster", known.name),
                "run `quipu standby failover` in the cluster that has the data",
            ),
            Some(known) if known.cluster != self.peer_id() => problem(
                format!("the primary {} has been replaced by another cluster", known.name),
                CHOOSE_HISTORY,
            ),
            _ if id_of(&self.peer.pair_id) != self.pair.id && self.pair.id.is_some() => {
                problem(format!("{name} has left the pair"), CHOOSE_HISTORY)
            }
            _ => None,
        }
    }

    /// Returns the values with which this cluster follows the peer as its primary.
    pub(super) fn following(&self) -> Meeting {
        let ClusterStatus { epoch, takeovers, skips_max, level, supported_level, .. } = *self.peer;
        let peer = Peer {
            cluster: self.peer_id(),
            name: self.peer.name.clone(),
            addresses: self.addresses.to_vec(),
            skips_max,
            level,
            supported_level,
            finalize_after_ms: self.peer.finalize_after_ms,
        };
        Meeting { peer, id: id_of(&self.peer.pair_id).unwrap_or_default(), epoch, takeovers }
    }

    /// Returns the event that updates the stored description of the peer, if that has changed.
    fn meet(&self, meeting: Meeting) -> Option<PairEvent> {
        let Pair { id, epoch, takeovers, peer, is_restored, .. } = self.pair;
        let is_known = peer.as_ref() == Some(&meeting.peer)
            && (*id, *epoch, *takeovers) == (Some(meeting.id), meeting.epoch, meeting.takeovers);
        if is_known && !is_restored { None } else { Some(PairEvent::Meet(meeting)) }
    }

    /// Returns true if the peer is a primary to which this cluster must yield.
    pub(super) fn is_displaced(&self) -> bool {
        // The id decides if both clusters have taken over in the same millisecond.
        self.mismatch().is_none()
            && !self.is_peer_standby()
            && (self.peer.epoch, self.peer_id()) > (self.pair.epoch, self.cluster)
    }
}

/// Returns the event that stops a primary from serving. `peer` is the present status of the other
/// cluster, if it answers.
///
/// The cluster keeps its epoch, so it follows only a peer that has taken over since.
///
/// # Errors
/// The reason why a fence is the wrong means.
pub(super) fn fence(pair: &Pair, peer: Option<&ClusterStatus>) -> Result<PairEvent, &'static str> {
    let (Some(id), Some(known)) = (pair.id, &pair.peer) else {
        return Err("this cluster has no standby that could serve its applications");
    };
    if peer.is_some_and(|peer| {
        peer.role() == ClusterRole::Standby && id_of(&peer.cluster_id) == Some(known.cluster)
    }) {
        // DURABILITY: a fenced cluster sends no records, so the standby would never get the last.
        return Err(
            "the standby answers, so nothing needs a fence; to let it take over, run `quipu \
                    standby switchover` there",
        );
    }
    let Pair { epoch, takeovers, .. } = *pair;
    Ok(PairEvent::Follow(Meeting { peer: known.clone(), id, epoch, takeovers }))
}

/// Returns the event with which a cluster reacts to the status of its peer.
pub(super) fn react(sides: &Sides<'_>) -> Option<PairEvent> {
    if sides.mismatch().is_some() {
        return None;
    }
    if sides.pair.is_standby() { react_as_standby(sides) } else { react_as_primary(sides) }
}

fn react_as_primary(sides: &Sides<'_>) -> Option<PairEvent> {
    let Sides { pair, peer, .. } = sides;
    if sides.is_displaced() {
        return Some(PairEvent::Follow(sides.following()));
    }
    // The epoch 0 is left to a restored cluster, which must yield to any primary.
    let epoch = if pair.id.is_none() { 1 } else { pair.epoch };
    let own =
        Meeting { id: sides.pair_id(), epoch, takeovers: pair.takeovers, ..sides.following() };
    if let Some(meet) = sides.meet(own) {
        return Some(meet);
    }
    let wanted = if sides.is_peer_standby() { id_of(&peer.switchover_token) } else { None };
    let last = pair.switchover.map(|switchover| switchover.token);
    match (pair.role(), wanted) {
        // A switchover that this cluster has given up does not begin again.
        (PairRole::Primary, Some(token)) if wanted != last && peer.switchover_epoch == 0 => {
            Some(PairEvent::Seal(token))
        }
        (PairRole::Sealed, _) if wanted != last => Some(PairEvent::Reopen(())),
        (PairRole::Sealed, _) if peer.switchover_epoch > 0 => {
            Some(PairEvent::Yield(peer.switchover_epoch))
        }
        _ => None,
    }
}

fn react_as_standby(sides: &Sides<'_>) -> Option<PairEvent> {
    let Sides { pair, peer, .. } = sides;
    if let Some(switchover) = pair.switchover {
        if sides.is_peer_standby() && switchover.epoch > 0 && peer.epoch == switchover.epoch {
            let epoch = switchover.epoch;
            return Some(PairEvent::TakeOver(TakeOver { id: sides.pair_id(), epoch, skips: 0 }));
        }
        let is_known = id_of(&peer.switchover_token) == Some(switchover.token);
        // DURABILITY: once confirmation was requested, only an answer of the peer ends the
        // switchover, because the peer may have given up its role.
        if peer.role() == ClusterRole::Primary && (is_known || switchover.epoch > 0) {
            return Some(PairEvent::Reopen(()));
        }
    }
    if sides.is_peer_standby() || !pair.stop_reason.is_empty() {
        return None;
    }
    let has_fewer_syncs = !pair.digest.is_empty() && peer.sync_count < pair.sync_count;
    if has_fewer_syncs || peer.epoch < pair.epoch {
        let reason = "the primary has lost changes to its topics, groups or users";
        return Some(PairEvent::Stop(reason.to_owned()));
    }
    sides.meet(sides.following())
}

#[cfg(test)]
mod tests;
