//! Tests the log engine with real files: power failures on ext4 and XFS, killed processes, full
//! disks and failed syncs.
//!
//! Some tests mount a file system from an image, which only root can do.
//!
//! | variable | meaning |
//! |---|---|
//! | `QUIPU_POWER_CUTS` | number of power failures and kills per run; 200 |
//! | `QUIPU_SEED` | seed of a run; 1 |
//! | `QUIPU_CRASH_WRITEBACK` | if set, mounts ext4 with `data=writeback`, which guarantees less |
//! | `QUIPU_CRASH_KEEP` | directory for a copy of the data of a failed run |

mod check;
mod full;
mod guard;
mod ledger;
mod machine;
mod power;
mod worker;
