//! Sizes and bounds of the log engine.

/// Configuration of a data directory. The defaults suit a server. Tests use tiny sizes, so that
/// segment rolls and file growth happen all the time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// A segment is rolled before it would grow beyond this many bytes.
    pub segment_bytes: u64,
    /// The sparse index has one entry of 32 bytes for about this many bytes of log entries.
    /// Measured in a log of 10 GB: a look-up takes 1.9 us with 4 KiB and 2.2 us with 8 KiB.
    pub index_interval_bytes: u64,
    /// Initial length of a new segment file. The file then grows fourfold each time.
    pub preallocate_initial_bytes: u64,
    /// A segment file grows by at most this many bytes at a time.
    pub preallocate_step_bytes_max: u64,
    /// Maximum number of spare segment files of [`Self::segment_bytes`], or the same total size in
    /// shorter files. Retention keeps its files up to this number, which saves deleting and
    /// creating files.
    pub spare_segments_max: usize,
    /// Maximum number of open, mapped segment files. Dirty files do not count.
    pub open_segments_max: usize,
    /// Appends that need more disk space are rejected if less than this would stay free.
    pub disk_free_limit_bytes: u64,
    /// Size of the reserve file, which is deleted when the meta journal needs space on a full disk.
    /// 0 disables it.
    pub emergency_reserve_bytes: u64,
    /// Number of sync threads. With 0, the caller runs [`super::Syncer::run_round`].
    pub sync_threads: usize,
    /// From this many dirty files in one round, one `syncfs` replaces the `fdatasync` calls.
    /// Measured on ext4 with 4 KiB dirty in each file, two threads against one `syncfs`: 3 files
    /// take 0.35 and 0.29 ms, 8 take 0.9 and 0.5 ms, 64 take 7.2 and 2.0 ms. The limit is not 3,
    /// because `syncfs` also writes all other dirty data of the file system.
    pub syncfs_threshold: usize,
    /// Maximum length of each of the two files of the redo log. With 0, all syncs go to segments.
    pub redo_file_bytes: u64,
    /// A log with at most this many unsynced bytes is synced through the redo log. These bytes are
    /// written twice, which for a larger append costs more than the sync of its own file.
    pub redo_append_bytes_max: u64,
    /// The meta journal is rewritten when it reaches this length and most of it is outdated.
    pub journal_rewrite_bytes: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            segment_bytes: 64 * 1024 * 1024,
            index_interval_bytes: 4 * 1024,
            preallocate_initial_bytes: 16 * 1024,
            preallocate_step_bytes_max: 1024 * 1024,
            spare_segments_max: 32,
            open_segments_max: 4096,
            disk_free_limit_bytes: 256 * 1024 * 1024,
            emergency_reserve_bytes: 64 * 1024 * 1024,
            sync_threads: 2,
            syncfs_threshold: 8,
            redo_file_bytes: 16 * 1024 * 1024,
            redo_append_bytes_max: 16 * 1024,
            journal_rewrite_bytes: 16 * 1024 * 1024,
        }
    }
}

impl Config {
    /// Returns true if the directory runs threads of its own.
    pub(super) fn has_threads(&self) -> bool {
        self.sync_threads > 0
    }

    /// Returns the length to which a file grows from `bytes`: fourfold, up to a limit per step.
    pub(super) fn next_length(&self, bytes: u64) -> u64 {
        bytes + (3 * bytes).min(self.preallocate_step_bytes_max)
    }

    /// Returns sizes so small that a few appends roll segments and grow files.
    pub fn tiny() -> Self {
        Self {
            segment_bytes: 8 * 1024,
            index_interval_bytes: 256,
            preallocate_initial_bytes: 5 * 1024,
            preallocate_step_bytes_max: 1024,
            spare_segments_max: 1,
            open_segments_max: 4,
            disk_free_limit_bytes: 0,
            emergency_reserve_bytes: 0,
            sync_threads: 0,
            syncfs_threshold: 8,
            redo_file_bytes: 6 * 1024,
            redo_append_bytes_max: 2 * 1024,
            journal_rewrite_bytes: 16 * 1024,
        }
    }
}
