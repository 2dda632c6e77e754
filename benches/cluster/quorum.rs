//! The bare quorum loop: the limit of three disks and two connections.
//!
//! The leader is the bench itself, and its two followers are processes. The leader sends each batch
//! to both of them over TCP and writes it to a local file. All three write with `pwrite` into
//! preallocated files, sync with `fdatasync`, and report their progress. A batch is committed when
//! two of the three have synced it. There are no checksums, terms or clients.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use quipu_benches::processes::Process;

/// The role of a process that runs a follower.
pub(crate) const ROLE: &str = "bare-follower";

const FILE_BYTES: usize = 64 << 20;
/// Size of a follower's read buffer.
const READ_BYTES: usize = 1 << 20;
/// Size of the length before each batch.
const LENGTH_BYTES: usize = 4;
const REPLICAS: usize = 3;

/// A preallocated file, and the position of the next write.
struct FloorFile {
    file: File,
    position: usize,
}

impl FloorFile {
    fn new(path: &Path) -> Self {
        let file = File::options().create_new(true).read(true).write(true).open(path);
        let file = file.expect("a floor's file can be created");
        file.write_all_at(&vec![0; FILE_BYTES], 0).expect("a floor's file can be written");
        file.sync_all().expect("a floor's file can be synced");
        Self { file, position: 0 }
    }

    fn write(&mut self, batch: &[u8]) {
        if self.position + batch.len() > FILE_BYTES {
            self.position = 0;
        }
        self.file.write_all_at(batch, self.position as u64).expect("a floor writes");
        self.position += batch.len();
    }
}

/// Follows the first leader that connects, until it disconnects.
pub(crate) fn run_process(arguments: &[String]) {
    let mut floor_file = FloorFile::new(Path::new(&arguments[0]));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    println!("{}", listener.local_addr().expect("the socket must be bound"));
    let (mut leader, _) = listener.accept().expect("the leader connects");
    leader.set_nodelay(true).expect("the system has the option");
    let mut buffer = vec![0; READ_BYTES];
    let mut filled = 0;
    let mut batches: u64 = 0;
    loop {
        let read = leader.read(&mut buffer[filled..]).unwrap_or(0);
        if read == 0 {
            return;
        }
        filled += read;
        let (taken, used) = take_batches(&mut floor_file, &buffer[..filled]);
        if taken > 0 {
            buffer.copy_within(used..filled, 0);
            filled -= used;
            floor_file.file.sync_data().expect("a floor syncs");
            batches += taken;
            leader.write_all(&batches.to_le_bytes()).expect("the leader is connected");
        }
    }
}

/// Writes the complete batches. Returns their number and size.
fn take_batches(floor_file: &mut FloorFile, bytes: &[u8]) -> (u64, usize) {
    let mut taken = 0;
    let mut rest = bytes;
    while let Some((length, after)) = rest.split_first_chunk::<LENGTH_BYTES>() {
        let Some((batch, after)) = after.split_at_checked(u32::from_le_bytes(*length) as usize)
        else {
            break;
        };
        floor_file.write(batch);
        (taken, rest) = (taken + 1, after);
    }
    (taken, bytes.len() - rest.len())
}

/// The number of batches that each replica has on disk, the leader first, and the number that the
/// leader has written.
#[derive(Default)]
struct Progress {
    synced: [u64; REPLICAS],
    written: u64,
    is_over: bool,
}

#[derive(Default)]
struct Shared {
    progress: Mutex<Progress>,
    changed: Condvar,
}

impl Shared {
    fn change(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock().expect("no thread of the floor panics"));
        self.changed.notify_all();
    }

    fn wait(&self, until: impl Fn(&Progress) -> bool) {
        let progress = self.progress.lock().expect("no thread of the floor panics");
        drop(self.changed.wait_while(progress, |progress| !until(progress)));
    }
}

impl Progress {
    /// Returns the number of batches that two of the three replicas have.
    fn committed(&self) -> u64 {
        let mut synced = self.synced;
        synced.sort_unstable();
        synced[REPLICAS / 2]
    }
}

/// The leader of the bare loop.
pub(crate) struct Quorum {
    floor_file: FloorFile,
    connections: Vec<TcpStream>,
    shared: Arc<Shared>,
    sent: u64,
    frame: Vec<u8>,
    _followers: Vec<Process>,
}

impl Quorum {
    /// Starts the followers, with files below `root`.
    pub(crate) fn start(root: &Path) -> Self {
        let floor_file = FloorFile::new(&root.join("bare-leader"));
        let shared = Arc::new(Shared::default());
        let file = floor_file.file.try_clone().expect("a file has a second handle");
        sync_along(file, shared.clone());
        let mut connections = Vec::new();
        let mut followers = Vec::new();
        for n in 1..REPLICAS {
            let path = root.join(format!("bare-follower-{n}"));
            let file = path.to_str().expect("the path is text");
            let (process, mut pipes) = Process::start_role(ROLE, &[file], &root.join("bare.log"));
            let connection = TcpStream::connect(pipes.read_line()).expect("a follower listens");
            connection.set_nodelay(true).expect("the system has the option");
            listen_to(connection.try_clone().expect("a second handle"), n, shared.clone());
            connections.push(connection);
            followers.push(process);
        }
        Self { floor_file, connections, shared, sent: 0, frame: Vec::new(), _followers: followers }
    }

    /// Commits the same batch `count` times, at most `in_flight` at a time, and then waits for all
    /// replicas. Returns the duration of the commits.
    pub(crate) fn commit(&mut self, batch: &[u8], count: usize, in_flight: u64) -> Duration {
        self.frame = (batch.len() as u32).to_le_bytes().to_vec();
        self.frame.extend(batch);
        let started = Instant::now();
        for _ in 0..count {
            let due = (self.sent + 1).saturating_sub(in_flight);
            self.shared.wait(|progress| progress.committed() >= due);
            self.send();
        }
        let sent = self.sent;
        self.shared.wait(|progress| progress.committed() >= sent);
        let took = started.elapsed();
        self.shared.wait(|progress| progress.synced.iter().all(|synced| *synced >= sent));
        took
    }

    fn send(&mut self) {
        for connection in &mut self.connections {
            connection.write_all(&self.frame).expect("a follower reads");
        }
        self.floor_file.write(&self.frame[LENGTH_BYTES..]);
        self.sent += 1;
        let sent = self.sent;
        self.shared.change(|progress| progress.written = sent);
    }
}

impl Drop for Quorum {
    fn drop(&mut self) {
        self.shared.change(|progress| progress.is_over = true);
    }
}

/// Syncs the leader's file after each write, on a thread of its own.
fn sync_along(file: File, shared: Arc<Shared>) {
    thread::spawn(move || {
        loop {
            shared.wait(|progress| progress.is_over || progress.written > progress.synced[0]);
            let (written, is_over) = {
                let progress = shared.progress.lock().expect("no thread of the floor panics");
                (progress.written, progress.is_over)
            };
            if is_over {
                return;
            }
            file.sync_data().expect("a floor syncs");
            shared.change(|progress| progress.synced[0] = written);
        }
    });
}

/// Records the progress of a follower until it disconnects.
fn listen_to(mut connection: TcpStream, n: usize, shared: Arc<Shared>) {
    thread::spawn(move || {
        let mut batches = [0; 8];
        while connection.read_exact(&mut batches).is_ok() {
            shared.change(|progress| progress.synced[n] = u64::from_le_bytes(batches));
        }
    });
}
