//! Keeps applications out of a cluster that is not the primary of its pair.
//!
//! The metadata and the partitions reject changes by themselves. This check comes earlier, and also
//! covers reads, so that a client which knows both clusters never receives outdated data.
//!
//! # Invariants
//! * A node that has just started serves only once its role is *confirmed*: by the peer, by a node
//!   that kept running, or by a failover. The standby may have taken over meanwhile, and would
//!   never receive the records that this node acknowledges.

use std::sync::atomic::Ordering;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::PairRole;
use quipu_protocol::proto::Method;

use crate::error::NotPrimary;
use crate::{Context, Error};

/// The roles in which a cluster serves a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Availability {
    /// The call concerns the nodes, the bucket or the pair, and not the data of applications.
    Always,
    /// Another cluster copies this one. A sealed primary must still send its last records.
    UnlessStandby,
    /// The call belongs to an application.
    OnlyPrimary,
}

impl Availability {
    /// Classifies a call. `reads_standby` is true if its client accepts outdated data.
    pub fn of(method: Method, reads_standby: bool) -> Self {
        use Method as M;
        match method {
            M::DescribeCluster
            | M::DescribeNode
            | M::FindProblems
            | M::GetMetrics
            | M::ListClients
            | M::DrainNode
            | M::ResumeNode
            | M::MovePartition
            | M::TransferLeadership
            | M::RemoveNode
            | M::RecoverMetadata
            | M::Rebalance
            | M::FinalizeUpgrade
            | M::SetBucket
            | M::DescribeBucket
            | M::VerifyBucket
            | M::Restore
            | M::DescribeReplicaFiles
            | M::RecoverPartition
            | M::DescribeStandby
            | M::Switchover
            | M::Failover
            | M::FencePrimary
            | M::ResyncStandby
            | M::DetachStandby
            | M::ListDiverged
            | M::ResendDiverged
            | M::WatchPeer => Self::Always,
            M::GetDefinitions | M::GetWriters | M::Pull | M::ReportMirrors => Self::UnlessStandby,
            // A standby deletes only the topics that it has set aside: see `State::check_fence`.
            M::DeleteTopic if reads_standby => Self::Always,
            // The call that it contains decides.
            M::ApplyChange if reads_standby => Self::Always,
            M::Consume if reads_standby => Self::Always,
            _ if reads_standby && method.is_read_only() => Self::Always,
            _ => Self::OnlyPrimary,
        }
    }
}

impl Context {
    /// Notes that no other cluster had taken over when this node started.
    pub fn confirm_role(&self) {
        self.0.is_role_confirmed.store(true, Ordering::Relaxed);
    }

    pub fn is_role_confirmed(&self) -> bool {
        self.0.is_role_confirmed.load(Ordering::Relaxed)
    }

    /// Checks that this node may serve applications.
    pub fn check_primary(&self, state: &State) -> Result<(), NotPrimary> {
        let pair = state.pair();
        match pair.role() {
            PairRole::Standby => Err(NotPrimary::Standby),
            PairRole::Sealed => Err(NotPrimary::Sealed),
            PairRole::Primary if pair.peer.is_none() => Ok(()),
            PairRole::Primary if self.is_role_confirmed() && !pair.is_restored => Ok(()),
            PairRole::Primary => Err(NotPrimary::Unconfirmed),
        }
    }

    /// Checks that this node may serve a call.
    pub fn check_available(&self, availability: Availability) -> Result<(), Error> {
        let state = self.node().state();
        match availability {
            Availability::Always => Ok(()),
            Availability::UnlessStandby if !state.pair().is_standby() => Ok(()),
            Availability::UnlessStandby | Availability::OnlyPrimary => {
                Ok(self.check_primary(&state)?)
            }
        }
    }

    /// Waits until a call or a connection that begins now must end. A failover ends those of
    /// applications even in the primary, because it removes their memberships and queues.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub fn until_unavailable(
        &self,
        availability: Availability,
    ) -> impl Future<Output = Error> + Send + use<> {
        let context = self.clone();
        let takeovers = self.node().state().pair().takeovers;
        async move {
            let has_ended = |state: &State| {
                context.check_available(availability).is_err()
                    || (availability == Availability::OnlyPrimary
                        && state.pair().takeovers != takeovers)
            };
            let mut changes = context.node().watch_access();
            while !has_ended(&context.node().state()) {
                if changes.changed().await.is_err() {
                    // The node is stopping, and ends the call in order.
                    std::future::pending::<()>().await;
                }
            }
            context.check_available(availability).err().unwrap_or(NotPrimary::Sealed.into())
        }
    }
}
