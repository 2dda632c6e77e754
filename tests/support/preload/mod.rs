//! A library that intercepts system calls of server processes, and its settings.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};

use crate::{Node, cache_dir};

const SOURCE: &str = include_str!("library.rs");
/// The size of the control file, and the positions of its fields.
const BYTES: u64 = 64;
const CLOCK_OFFSET_AT: u64 = 0;
const FAILING_SYNCS_AT: u64 = 8;
const FAILING_READS_AT: u64 = 12;
const SYNC_DELAY_AT: u64 = 16;
const FAILING_OPENS_AT: u64 = 20;
const HANGING_AT: u64 = 24;
const FAILING_THREADS_AT: u64 = 28;

/// The calls that a disk does not answer.
#[derive(Debug, Clone, Copy)]
pub enum Hanging {
    None = 0,
    Syncs = 1,
    SyncsAndWrites = 3,
}

/// Returns the path of the library. The first call in a process compiles it.
fn library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| compile(&cache_dir("preload")).expect("the library compiles"))
}

fn compile(dir: &Path) -> Result<PathBuf> {
    // Servers of another test process may use the former library, so its file is not overwritten.
    let build = tempfile::tempdir_in(dir)?;
    let source = build.path().join("preload.rs");
    let built = build.path().join("libpreload.so");
    fs::write(&source, SOURCE)?;
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let mut command = Command::new(rustc);
    command.args(["--edition", "2024", "--crate-type", "cdylib", "-O", "-o"]);
    let output = command.arg(&built).arg(&source).output().context("rustc")?;
    ensure!(output.status.success(), "rustc: {}", String::from_utf8_lossy(&output.stderr));
    let library = dir.join("libpreload.so");
    fs::rename(built, &library)?;
    Ok(library)
}

/// The settings of the library for the processes of one node. They apply immediately.
pub struct Control {
    file: File,
    path: PathBuf,
    boots: AtomicU64,
}

impl Control {
    pub fn new(path: &Path) -> Result<Self> {
        let file = File::options().create(true).truncate(true).write(true).open(path)?;
        file.set_len(BYTES)?;
        let control = Self { file, path: path.to_owned(), boots: AtomicU64::new(0) };
        control.change_boot_id()?;
        Ok(control)
    }

    /// Loads the library into the next processes of a node.
    pub fn attach(&self, node: &mut Node) {
        node.set_variable("LD_PRELOAD", library());
        node.set_variable("PRELOAD_CONTROL", &self.path);
        node.set_variable("PRELOAD_BOOT_ID", self.boot_id_path());
    }

    fn boot_id_path(&self) -> PathBuf {
        self.path.with_extension("boot")
    }

    /// Simulates a reboot: the next process sees another boot id.
    pub fn change_boot_id(&self) -> Result<()> {
        let boot = self.boots.fetch_add(1, Ordering::Relaxed) + 1;
        let id = format!("{boot:08x}-0000-4000-8000-{:012x}\n", std::process::id());
        Ok(fs::write(self.boot_id_path(), id)?)
    }

    /// Shifts the wall clock.
    pub fn set_clock_offset(&self, offset_ms: i64) {
        self.write(CLOCK_OFFSET_AT, &(offset_ms * 1_000_000).to_ne_bytes());
    }

    /// Sets the number of syncs that fail, per million.
    pub fn set_failing_syncs(&self, per_million: u32) {
        self.write(FAILING_SYNCS_AT, &per_million.to_ne_bytes());
    }

    /// Sets the number of reads that fail, per million.
    pub fn set_failing_reads(&self, per_million: u32) {
        self.write(FAILING_READS_AT, &per_million.to_ne_bytes());
    }

    /// Sets the number of failing opens of files in the data directory, per million.
    pub fn set_failing_opens(&self, per_million: u32) {
        self.write(FAILING_OPENS_AT, &per_million.to_ne_bytes());
    }

    pub fn set_sync_delay(&self, microseconds: u32) {
        self.write(SYNC_DELAY_AT, &microseconds.to_ne_bytes());
    }

    /// Sets which calls do not return, until they are allowed to.
    pub fn set_hanging(&self, calls: Hanging) {
        self.write(HANGING_AT, &(calls as u32).to_ne_bytes());
    }

    /// Sets whether the system refuses to start threads.
    pub fn set_failing_threads(&self, is_failing: bool) {
        self.write(FAILING_THREADS_AT, &u32::from(is_failing).to_ne_bytes());
    }

    /// Removes all faults except the clock offset.
    pub fn clear(&self) {
        self.set_failing_syncs(0);
        self.set_failing_reads(0);
        self.set_failing_opens(0);
        self.set_sync_delay(0);
        self.set_hanging(Hanging::None);
        self.set_failing_threads(false);
    }

    fn write(&self, position: u64, bytes: &[u8]) {
        self.file.write_all_at(bytes, position).expect("the control file can be written");
    }
}
