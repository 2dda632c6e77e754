//! The background tasks of a node. Each compares the metadata with the state of the cluster, and
//! corrects the differences.
//!
//! | file | purpose |
//! |---|---|
//! | `reconciler` | creates and deletes replicas as the metadata specifies; registers the node |
//! | `rejoin` | joins the cluster again after other nodes have rejected the data of this one |
//! | `heartbeat` | sends reports about the replicas of this node to the others |
//! | `readiness` | decides whether the node is ready |
//! | `reassignment` | moves replicas and leaders of the partitions that this node leads |
//! | `transfers` | delays the next transfer after a failed one |
//! | `verification` | reads a log before other replicas are removed |
//! | `membership` | adds and removes nodes, on the metadata's leader |
//! | `coordinator` | members and assignments of consumer groups |
//! | `group_starts` | moves groups back that start after the end of a partition |
//! | `measurements` | measures sizes and lags in regular intervals |
//! | `disk` | detects a disk that hangs |
//! | `retention` | deletes expired records |
//! | `compaction` | removes records that a later one with the same key has replaced |
//! | `records` | copies compacted records that a replica lacks |
//! | `clock` | records the time, so that all nodes notice a jump of the clocks |
//! | `scrub` | reads all segments regularly to find corruption |
//! | `transactions` | ends transactions that stay open |
//! | `issuer` | fetches the keys of the OpenID Connect issuer |
//! | `upgrade` | finalizes upgrades |

pub(crate) mod clock;
pub(crate) mod compaction;
pub(crate) mod coordinator;
pub(crate) mod disk;
pub(crate) mod group_starts;
pub(crate) mod heartbeat;
pub(crate) mod issuer;
pub(crate) mod measurements;
pub(crate) mod membership;
pub(crate) mod readiness;
pub(crate) mod reassignment;
pub(crate) mod reconciler;
pub(crate) mod records;
pub(crate) mod rejoin;
pub(crate) mod retention;
pub(crate) mod scrub;
pub(crate) mod transactions;
mod transfers;
pub(crate) mod upgrade;
mod verification;

pub(crate) use self::readiness::{IsReady, Readiness};
