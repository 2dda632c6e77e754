//! Divides open files, mappings, inodes and memory between the parts of the node.
//!
//! * Storage has half of the open files. Clients have three eighths, so they cannot use up the
//!   files that appends need. The rest is for other nodes, webhooks, the HTTP port and the journal.
//! * Clients have at most an eighth of the memory for appends, one for all else that the node holds
//!   for them, one for idle connections and one for small calls. The rest is for partitions and for
//!   the page cache.
//! * A replica counts as one open file and one mapping: its active segment.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::{Node, ReplicaSlots, Resource, tick};
use quipu_engine::storage::{self, DataDir};
use quipu_engine::telemetry;
use tokio::task::spawn_blocking;

/// Files that a new replica creates: a directory, a segment, its index, and the next segment.
const FILES_PER_REPLICA: u64 = 4;
/// Memory of an idle connection with TLS.
const CONNECTION_BYTES: usize = 64 << 10;
/// Memory of a small call.
const CALL_BYTES: usize = 16 << 10;
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Limits of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Capacity {
    open_files_max: u64,
    mappings_max: u64,
    memory_max: u64,
}

impl Capacity {
    /// Reads the current limits.
    pub(super) fn of_process() -> Self {
        let (open_files_max, mappings_max) = telemetry::file_limits();
        Self { open_files_max, mappings_max, memory_max: telemetry::memory_max() }
    }

    /// Returns the number of segments that can be open at a time.
    fn segments_max(&self) -> u64 {
        // One eighth of storage's half is for the journal, spare files and indexes.
        (self.open_files_max / 16 * 7).min(self.mappings_max / 2)
    }

    /// Lowers the configured number of open segments to the limit of the process.
    pub(super) fn fit_storage(&self, config: &mut storage::Config) {
        let max = usize::try_from(self.segments_max()).unwrap_or(usize::MAX);
        config.open_segments_max = config.open_segments_max.min(max);
    }

    /// Lowers the configured limits for clients to the memory of the process.
    pub(super) fn fit_memory(&self, append_buffer_bytes: &mut u32, limits: &mut quipu_api::Limits) {
        let eighth = usize::try_from(self.memory_max / 8).unwrap_or(usize::MAX);
        let fit = |limit: &mut usize, bytes: usize| *limit = (*limit).min(eighth / bytes).max(1);
        fit(&mut limits.client_memory_bytes, 1);
        limits.key_index_bytes = limits.key_index_bytes.min(eighth);
        fit(&mut limits.connections_max, CONNECTION_BYTES);
        fit(&mut limits.requests_in_flight_max, CALL_BYTES);
        *append_buffer_bytes = u32::try_from(eighth).unwrap_or(u32::MAX).min(*append_buffer_bytes);
    }

    /// Lowers the configured numbers of connections to the limit of the process.
    pub(super) fn fit_connections(&self, limits: &mut quipu_api::Limits) {
        let share = |eighths: u64| {
            usize::try_from(self.open_files_max / 8 * eighths).unwrap_or(usize::MAX).max(1)
        };
        let configured = limits.connections_max;
        limits.connections_max = configured.min(share(3));
        limits.peer_connections_max = limits.peer_connections_max.min(share(1) / 2).max(1);
        limits.webhook_requests_max = limits.webhook_requests_max.min(share(1) / 4);
        if limits.connections_max < configured {
            tracing::warn!(
                open_files_max = self.open_files_max,
                connections_max = limits.connections_max,
                "using fewer client connections than configured; raise the limit of open files"
            );
        }
    }

    /// Returns the number of further replicas that fit beside `replicas`, if `free_files` can still
    /// be created.
    fn replica_slots(&self, replicas: u64, free_files: u64) -> ReplicaSlots {
        let open_files = (self.open_files_max / 16 * 7).saturating_sub(replicas);
        let mappings = (self.mappings_max / 2).saturating_sub(replicas);
        let inodes = free_files / FILES_PER_REPLICA;
        let bounds = [
            (open_files, Resource::OpenFiles),
            (mappings, Resource::Mappings),
            (inodes, Resource::Inodes),
        ];
        let least = bounds.into_iter().min_by_key(|(free, _)| *free);
        let (free, limited_by) = least.expect("there are three bounds");
        ReplicaSlots { free, limited_by }
    }

    /// Updates the number of further replicas that the node reports.
    pub(super) async fn report(self, node: Arc<Node>) {
        loop {
            let dir = node.dir().clone();
            let free_files = spawn_blocking(move || free_files(&dir)).await;
            let free_files = free_files.expect("reading the number of free inodes does not panic");
            node.set_replica_slots(if node.dir().is_full() {
                ReplicaSlots { free: 0, limited_by: Resource::DiskSpace }
            } else {
                self.replica_slots(node.registry().len() as u64, free_files)
            });
            tick(REPORT_INTERVAL).await;
        }
    }
}

/// Returns the number of files that can still be created. An error counts as no limit, because
/// creating a file then fails with a better message.
fn free_files(dir: &DataDir) -> u64 {
    dir.free_files().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNLIMITED: Capacity =
        Capacity { open_files_max: u64::MAX, mappings_max: u64::MAX, memory_max: u64::MAX };

    #[test]
    fn a_small_machine_has_small_buffers() {
        let fitted = |memory_max| {
            let (mut appends, mut limits) = (256 << 20, quipu_api::Limits::default());
            let capacity = Capacity { memory_max, ..UNLIMITED };
            capacity.fit_memory(&mut appends, &mut limits);
            (appends >> 20, limits.client_memory_bytes >> 20, limits.connections_max)
        };
        assert_eq!(fitted(512 << 20), (64, 64, 1024));
        assert_eq!(fitted(16 << 30), (256, 1024, 8192));
    }

    #[test]
    fn storage_keeps_half_of_the_open_files() {
        for open_files_max in [256, 1024, 65_536, 1 << 30] {
            let capacity = Capacity { open_files_max, ..UNLIMITED };
            let mut limits =
                quipu_api::Limits { connections_max: usize::MAX, ..Default::default() };
            limits.peer_connections_max = usize::MAX;
            capacity.fit_connections(&mut limits);
            let others = limits.connections_max + limits.peer_connections_max;
            assert!(others as u64 <= open_files_max / 2, "{limits:?}");
            let mut storage = storage::Config { open_segments_max: 1 << 40, ..Default::default() };
            capacity.fit_storage(&mut storage);
            assert!(storage.open_segments_max as u64 <= open_files_max / 2);
            assert!(storage.open_segments_max as u64 >= open_files_max / 3);
        }
    }

    #[test]
    fn the_scarcest_resource_limits_the_replicas() {
        let capacity = Capacity { open_files_max: 1600, mappings_max: 1000, ..UNLIMITED };
        let slots = |replicas, free_files| {
            let ReplicaSlots { free, limited_by } = capacity.replica_slots(replicas, free_files);
            (free, limited_by)
        };
        assert_eq!(slots(100, u64::MAX), (400, Resource::Mappings));
        assert_eq!(slots(100, 40), (10, Resource::Inodes));
        assert_eq!(slots(600, 40), (0, Resource::Mappings));
        let capacity = Capacity { open_files_max: 1600, ..UNLIMITED };
        assert_eq!(capacity.replica_slots(1, u64::MAX).limited_by, Resource::OpenFiles);
    }
}
