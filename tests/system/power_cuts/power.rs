//! Repeated power failures and kills with the same data directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use quipu::storage::fs::Fs;
use quipu::storage::{self, ShutdownKind};
use quipu_testing::image::{FileSystem, Image};
use quipu_testing::kernel::{self, Cut};
use quipu_testing::logs::Random;
use quipu_testing::{files_in, number_variable, seed};

use super::check::{Findings, open_dir};
use super::ledger::{Ledger, now_us};
use super::machine::{InjectedFault, Machine};
use super::worker::{self, Assignment};

const CYCLES: u64 = 200;
const PAGE_BYTES: u64 = 4096;
/// Mount options of ext4. They affect which unsynced data the kernel writes.
const ORDERED: [&str; 3] = ["data=ordered", "data=ordered,nodelalloc", "data=ordered,commit=1"];
const WRITEBACK: [&str; 2] = ["data=writeback", "data=writeback,nodelalloc"];

/// The way in which a worker is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    PowerCut,
    Kill,
}

#[test]
fn a_power_failure_loses_no_synced_data_on_ext4() {
    run_and_report(FileSystem::Ext4, End::PowerCut);
}

#[test]
fn a_power_failure_loses_no_synced_data_on_xfs() {
    run_and_report(FileSystem::Xfs, End::PowerCut);
}

#[test]
fn a_killed_process_loses_no_synced_data() {
    run_and_report(FileSystem::Ext4, End::Kill);
}

#[test]
fn a_skipped_segment_sync_is_detected() {
    check_detected(FileSystem::Ext4, InjectedFault::SkipSegmentSync);
    check_detected(FileSystem::Xfs, InjectedFault::SkipSegmentSync);
}

#[test]
fn a_skipped_journal_sync_is_detected() {
    check_detected(FileSystem::Ext4, InjectedFault::SkipJournalSync);
}

#[test]
fn a_skipped_directory_sync_is_detected() {
    check_detected(FileSystem::Ext4, InjectedFault::SkipDirectorySync);
}

#[test]
fn a_rename_before_the_sync_is_detected() {
    check_detected(FileSystem::Ext4, InjectedFault::RenameBeforeSync);
}

fn run_and_report(kind: FileSystem, end: End) {
    let seed = seed();
    let cycles = number_variable("QUIPU_POWER_CUTS").unwrap_or(CYCLES);
    println!("QUIPU_SEED={seed} QUIPU_POWER_CUTS={cycles}");
    let mut run = Run::start(kind, seed, end, InjectedFault::None);
    let started = Instant::now();
    for cycle in 0..cycles {
        let result = run.cycle();
        if let Err(error) = result {
            let kept = run.keep(seed);
            panic!("{end:?}, seed {seed}, cycle {cycle}: {error:#}\n{kept}{}", run.output());
        }
    }
    run.print_summary(started.elapsed());
}

/// Injects a fault and checks that a cycle detects lost data.
fn check_detected(kind: FileSystem, fault: InjectedFault) {
    let seed = seed();
    println!("QUIPU_SEED={seed}");
    let mut run = Run::start(kind, seed, End::PowerCut, fault);
    for cycle in 1..=CYCLES {
        // Only the check of the directory detects the fault. Any other error is one of the test.
        let class = run.crash().unwrap_or_else(|error| panic!("cycle {cycle}: {error:#}"));
        if let Err(error) = run.verify(class) {
            let is_unrelated = error.downcast_ref().is_some_and(is_of_environment);
            assert!(!is_unrelated, "cycle {cycle}: {error:#}");
            return println!("detected in cycle {cycle}: {error:#}");
        }
    }
    panic!("{fault:?} was not detected in {CYCLES} cycles");
}

/// Returns true if an error comes from the test's machine, and not from data that a power failure
/// has lost.
fn is_of_environment(error: &storage::Error) -> bool {
    match error {
        storage::Error::InUse { .. } | storage::Error::NoSpace { .. } => true,
        storage::Error::Io { source, .. } => {
            source.raw_os_error().is_some_and(|code| code != libc::ENOENT)
        }
        _ => false,
    }
}

/// A data directory that survives many crashes.
struct Run {
    image: Image,
    /// The mount options, of which each boot chooses one.
    options: &'static [&'static str],
    end: End,
    fault: InjectedFault,
    /// True if the kernel may write names before content.
    writeback: bool,
    random: Random,
    ledger: Ledger,
    findings: Findings,
    boot: u64,
    cycles: u64,
    /// Number of workers that ended while they opened the directory.
    early: u64,
    closed: u64,
}

impl Run {
    fn start(kind: FileSystem, seed: u64, end: End, fault: InjectedFault) -> Self {
        let mut random = Random::new(seed);
        let block_bytes = if random.chance(50) { 1024 } else { 4096 };
        let writeback = std::env::var_os("QUIPU_CRASH_WRITEBACK").is_some();
        let (image_bytes, options): (u64, &[&str]) = match kind {
            FileSystem::Ext4 if writeback => (48 << 20, &WRITEBACK),
            FileSystem::Ext4 => (48 << 20, &ORDERED),
            FileSystem::Xfs => (300 << 20, &["defaults"]),
        };
        let mut image = Image::make(kind, image_bytes, block_bytes).unwrap();
        image.mount(options[0]).unwrap();
        let mut run = Self {
            image,
            options,
            end,
            fault,
            writeback,
            random,
            ledger: Ledger::default(),
            findings: Findings::default(),
            boot: 1,
            cycles: 0,
            early: 0,
            closed: 0,
        };
        run.verify(ShutdownKind::Clean).unwrap();
        run
    }

    fn root(&self) -> PathBuf {
        self.image.mount_point().join("data")
    }

    fn report(&self) -> PathBuf {
        self.image.sibling_path("report")
    }

    /// Copies the directory of a failed run to `QUIPU_CRASH_KEEP`. Returns a message about it.
    fn keep(&self, seed: u64) -> String {
        let Ok(place) = std::env::var("QUIPU_CRASH_KEEP") else { return String::new() };
        let to = Path::new(&place).join(format!("crash-{seed}"));
        let copied = Command::new("cp").arg("-a").arg(self.root()).arg(&to).status();
        let written = fs::write(to.join("ledger"), format!("{:#?}", self.ledger));
        format!("kept in {}: {copied:?} {written:?}\n", to.display())
    }

    /// Returns the output of the last worker.
    fn output(&self) -> String {
        fs::read_to_string(self.image.sibling_path("output")).unwrap_or_default()
    }

    /// Runs a worker, stops it and checks the directory. Sometimes the check is skipped, so that
    /// the next worker has to recover the directory and is stopped as well.
    fn cycle(&mut self) -> Result<()> {
        let class = self.crash()?;
        let is_checked = class == ShutdownKind::Clean || self.random.chance(80);
        if is_checked { self.verify(class) } else { Ok(()) }
    }

    /// Runs a worker and stops it. Returns the kind of shutdown that the next start must find.
    fn crash(&mut self) -> Result<ShutdownKind> {
        self.cycles += 1;
        let closes_after = self.random.chance(10).then(|| self.random.below(200));
        let cut_us = self.work(closes_after)?.unwrap_or(u128::MAX);
        self.ledger.read(&self.report(), closes_after.is_some(), cut_us)?;
        fs::remove_file(self.report())?;
        if let Some(error) = &self.ledger.failure {
            bail!("the worker failed: {error}");
        }
        let is_closed = self.ledger.is_closed;
        self.closed += u64::from(is_closed);
        Ok(match (is_closed, self.end) {
            (true, _) => ShutdownKind::Clean,
            (false, End::PowerCut) => ShutdownKind::MachineCrash,
            (false, End::Kill) => ShutdownKind::ProcessCrash,
        })
    }

    fn verify(&mut self, class: ShutdownKind) -> Result<()> {
        let machine: Arc<dyn Fs> = Machine::new(self.boot, InjectedFault::None);
        let dir = open_dir(&machine, &self.root())?;
        self.findings.check(&dir, &mut self.ledger, class)?;
        let quarantine = self.root().join("quarantine");
        let quarantined = files_in(&quarantine);
        // Without ordered data, a removed name can reappear with the content of another file.
        let is_clean = self.writeback || quarantined.is_empty();
        ensure!(is_clean, "unknown files after a crash: {quarantined:?}");
        self.findings.quarantined = quarantined.len();
        if self.random.chance(30) { dir.close().map_err(Into::into) } else { Ok(()) }
    }

    /// Runs a worker until it ends. Returns the time of the power failure.
    fn work(&mut self, closes_after: Option<u64>) -> Result<Option<u128>> {
        let assignment = Assignment {
            root: self.root(),
            report: self.report(),
            seed: self.random.next(),
            boot: self.boot,
            fault: self.fault,
            closes_after,
            next_log: self.cycles * 1000,
            deleted: self.ledger.deleted(),
        };
        File::create(&assignment.report)?;
        let output = File::create(self.image.sibling_path("output"))?;
        let mut child = worker::start(&assignment, output)?;
        let watched = self.watch(&mut child, closes_after.is_some());
        let cut = if watched.is_ok() { self.end_worker() } else { Ok(None) };
        // Always end the worker, even after an error.
        let killed = child.kill();
        let status = child.wait()?;
        watched?;
        killed?;
        ensure!(status.code().is_none_or(|code| code == 0), "the worker panicked: {status}");
        let cut = cut?;
        if self.end == End::PowerCut {
            self.image.unmount()?;
            self.boot += 1;
            let at = self.random.below(self.options.len() as u64) as usize;
            self.image.mount(self.options[at])?;
        }
        Ok(cut)
    }

    /// Waits for a random time, usually after the worker has opened the directory.
    fn watch(&mut self, child: &mut Child, closes: bool) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(20);
        let is_early = self.random.chance(15);
        let report = self.report();
        let has_opened = || fs::metadata(&report).is_ok_and(|found| found.len() > 0);
        while !is_early && !has_opened() && child.try_wait()?.is_none() {
            ensure!(Instant::now() < deadline, "the worker does not open the directory");
            thread::sleep(Duration::from_micros(200));
        }
        let longest_us = if closes { 200_000 } else { 30_000 };
        let wait = Duration::from_micros(self.random.below(longest_us));
        let crash_at = Instant::now() + wait;
        while Instant::now() < crash_at && child.try_wait()?.is_none() {
            thread::sleep(Duration::from_micros(500).min(wait));
        }
        self.early += u64::from(!has_opened());
        Ok(())
    }

    /// Simulates a power failure if this run does so. Returns its time.
    fn end_worker(&mut self) -> Result<Option<u128>> {
        if self.end == End::Kill {
            return Ok(None);
        }
        if self.random.chance(60) {
            self.write_random_pages();
        }
        let at_us = now_us();
        let cut = if self.random.chance(25) { Cut::JournalFlushed } else { Cut::Nothing };
        self.image.cut_power(cut).context("cut the power")?;
        Ok(Some(at_us))
    }

    /// Writes some random unsynced pages to the disk, as the kernel can do at any time. Files may
    /// disappear meanwhile.
    fn write_random_pages(&mut self) {
        let files = files_in(&self.root());
        for _ in 0..self.random.below(30) {
            let path = &files[self.random.below(files.len() as u64) as usize];
            let Ok(file) = File::open(path) else { continue };
            let pages = file.metadata().map_or(0, |found| found.len() / PAGE_BYTES);
            let page = self.random.below(pages + 1);
            let _ = match self.random.below(40) {
                0 => file.sync_all(),
                _ => kernel::write_out(&file, PAGE_BYTES * page, PAGE_BYTES),
            };
        }
    }

    fn print_summary(&self, elapsed: Duration) {
        println!(
            "{} ends by {:?} in {:.1} s: {} entries and {} hard states durable; \
             {} entries read; {} ends while opening, {} clean shutdowns; \
             {} bytes of torn tails; cases {:?}; shutdowns {:?}; writeback {}, \
             {} files in quarantine",
            self.cycles,
            self.end,
            elapsed.as_secs_f64(),
            self.ledger.entries,
            self.ledger.hard_states,
            self.findings.entries_read,
            self.early,
            self.closed,
            self.findings.bytes_cut,
            self.findings.cases,
            self.findings.classes,
            self.writeback,
            self.findings.quarantined,
        );
    }
}
