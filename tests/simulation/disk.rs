//! A simulated disk whose syncs take time.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use quipu::storage::fs::{DirEntry, File, Fs, Lock, Map, OpenMode};
use quipu_testing::sim_fs::SimFs;
use quipu_testing::{Rng, delegate};

use crate::kernel;

/// The longest sync of a healthy disk.
const SYNC_TIME: Duration = Duration::from_millis(2);
/// The interval at which a call that hangs looks for the end of the fault.
const HANG_CHECK_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Disk {
    pub files: SimFs,
    speed: Arc<Mutex<Speed>>,
}

#[derive(Debug)]
struct Speed {
    rng: Rng,
    sync_time_max: Duration,
    /// Syncs and writes do not return.
    is_hanging: bool,
    /// The start of the oldest call that hangs.
    waiting_since: Option<Instant>,
}

#[derive(Debug)]
struct DiskFile {
    file: Arc<dyn File>,
    speed: Arc<Mutex<Speed>>,
}

impl Default for Disk {
    fn default() -> Self {
        let rng = kernel::rng();
        let speed = Speed { rng, sync_time_max: SYNC_TIME, is_hanging: false, waiting_since: None };
        Self { files: SimFs::new(), speed: Arc::new(Mutex::new(speed)) }
    }
}

impl Disk {
    pub fn slow_down(&self, sync_time_max: Duration) {
        self.speed.lock().unwrap().sync_time_max = sync_time_max;
    }

    pub fn fill(&self) {
        self.files.set_capacity(Some(self.files.used_bytes()));
    }

    pub fn hang(&self) {
        self.speed.lock().unwrap().is_hanging = true;
    }

    /// Flips a bit in a random segment or index. The last write of a segment stays intact, because
    /// damage there looks like a torn write.
    pub fn flip_bit(&self, rng: &mut Rng) {
        let mut paths = self.files.paths();
        paths.retain(|path| path.extension().is_some_and(|end| end == "seg" || end == "idx"));
        let Some(path) = rng.pick(&paths) else { return };
        let durable = self.files.durable_bytes(path).unwrap_or_default();
        let used = durable.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let at = rng.below(used as u64 / 2 + 1) as usize;
        let bit = 1 << rng.below(8);
        self.files.corrupt_silently(path, |bytes| {
            bytes.get_mut(at).into_iter().for_each(|byte| *byte ^= bit);
        });
    }

    /// Ends all faults of the disk.
    pub fn repair(&self) {
        self.files.fail_sync(u64::MAX);
        self.files.fail_sync_dir(u64::MAX);
        self.files.fail_write(u64::MAX, 0);
        self.files.set_capacity(None);
        self.files.set_files_max(None);
        let mut speed = self.speed.lock().unwrap();
        speed.sync_time_max = SYNC_TIME;
        speed.is_hanging = false;
        speed.waiting_since = None;
    }
}

impl Fs for Disk {
    delegate! { files:
        fn create_dir_all(&self, path: &Path) -> io::Result<()>;
        fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;
        fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
        fn remove_file(&self, path: &Path) -> io::Result<()>;
        fn remove_dir(&self, path: &Path) -> io::Result<()>;
        fn free_bytes(&self, path: &Path) -> io::Result<u64>;
        fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;
        fn is_locked(&self, path: &Path) -> io::Result<bool>;
        fn salt(&self) -> [u8; 16];
        fn boot_id(&self) -> [u8; 16];
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile { file: self.files.open(path, mode)?, speed: self.speed.clone() }))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        slowly(&self.speed, || self.files.sync_dir(dir))
    }

    fn sync_filesystem(&self, path: &Path) -> io::Result<()> {
        slowly(&self.speed, || self.files.sync_filesystem(path))
    }

    fn disk_wait(&self) -> Duration {
        self.speed.lock().unwrap().waiting_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl File for DiskFile {
    delegate! { file:
        fn length(&self) -> io::Result<u64>;
        fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize>;
        fn write_zeros(&self, from: u64, to: u64) -> io::Result<()>;
        fn reserve(&self, from: u64, to: u64) -> io::Result<()>;
        fn has_name(&self) -> io::Result<bool>;
        fn drop_cache(&self) -> io::Result<()>;
        fn map(&self, reserve: u64, lease: Arc<()>) -> io::Result<Box<dyn Map>>;
    }

    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<()> {
        wait_while_hanging(&self.speed);
        self.file.write_at(parts, position)
    }

    fn sync(&self) -> io::Result<()> {
        slowly(&self.speed, || self.file.sync())
    }
}

/// Runs a sync either before or after its waiting time. So a power failure can come before the
/// sync, and a write during the sync can stay unsynced.
fn slowly(speed: &Mutex<Speed>, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    wait_while_hanging(speed);
    let (time, is_early) = {
        let Speed { rng, sync_time_max, .. } = &mut *speed.lock().unwrap();
        (Duration::from_micros(rng.between(100, sync_time_max.as_micros() as u64)), rng.chance(500))
    };
    if is_early {
        return sync().inspect(|()| sleep(time));
    }
    sleep(time);
    sync()
}

fn wait_while_hanging(speed: &Mutex<Speed>) {
    while speed.lock().unwrap().is_hanging {
        speed.lock().unwrap().waiting_since.get_or_insert_with(Instant::now);
        sleep(HANG_CHECK_INTERVAL);
    }
}
