//! The state of this process, read from `/proc`, and its limits.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::output::STDERR;

const MAPPINGS_MAX: &str = "/proc/sys/vm/max_map_count";

/// The state of the process. Values that the system does not provide are 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Process {
    /// Resident memory.
    pub resident_bytes: u64,
    /// Open file descriptors.
    pub open_files: u64,
    /// The limit of open file descriptors.
    pub open_files_max: u64,
    /// Memory mappings.
    pub mappings: u64,
    /// The limit of memory mappings.
    pub mappings_max: u64,
    /// Log lines that were dropped because standard error was blocked.
    pub log_lines_dropped: u64,
}

impl Process {
    /// Returns the current state.
    pub fn now() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        Self {
            resident_bytes: bytes_after(&read("/proc/self/status"), "VmRSS:").unwrap_or(0),
            open_files: fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64),
            open_files_max: getrlimit(Resource::Nofile).current.unwrap_or(0),
            mappings: read("/proc/self/maps").lines().count() as u64,
            mappings_max: read(MAPPINGS_MAX).trim().parse().unwrap_or(0),
            log_lines_dropped: STDERR.lines_dropped(),
        }
    }
}

/// Raises the soft limit of open files to the hard limit.
///
/// # Errors
/// The error of the system. The limit is unchanged.
pub fn raise_open_files_limit() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

/// Lets the process use memory in pages of the usual size. With huge ones, an idle server needs
/// five times as much.
///
/// # Errors
/// The error of the system. Nothing has changed.
pub fn disable_huge_pages() -> io::Result<()> {
    Ok(rustix::thread::disable_transparent_huge_pages(true)?)
}

/// Returns the limits of open files and of memory mappings; `u64::MAX` if they are unknown.
pub fn file_limits() -> (u64, u64) {
    let mappings_max =
        fs::read_to_string(MAPPINGS_MAX).ok().and_then(|text| text.trim().parse().ok());
    let open_files_max = getrlimit(Resource::Nofile).current;
    (open_files_max.unwrap_or(u64::MAX), mappings_max.unwrap_or(u64::MAX))
}

/// Returns the memory that this process can use, in bytes: that of the machine or of its control
/// group. `u64::MAX` if it is unknown.
pub fn memory_max() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| bytes_after(&text, "MemTotal:"));
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let files = groups.lines().flat_map(memory_files);
    let limits = files.filter_map(|path| read(&path)?.trim().parse().ok());
    machine.into_iter().chain(limits).min().unwrap_or(u64::MAX)
}

/// Returns the files that can limit the memory of a group: its own and those of its parents. A line
/// of `/proc/self/cgroup` looks like `0::/system.slice/quipu.service`, or in version 1 like
/// `4:memory:/quipu`.
fn memory_files(group: &str) -> Vec<PathBuf> {
    let mut fields = group.splitn(3, ':').skip(1);
    let (root, names): (_, &[_]) = match fields.next() {
        Some("") => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
        Some("memory") => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
        _ => return Vec::new(),
    };
    let path = Path::new(fields.next().unwrap_or_default().trim_start_matches('/'));
    let files = |group| names.iter().map(move |name| Path::new(root).join(group).join(name));
    path.ancestors().flat_map(files).collect()
}

/// Returns true if the process was started with SIGHUP ignored, as `nohup` does.
pub fn is_hangup_ignored() -> bool {
    ignores_hangup(&fs::read_to_string("/proc/self/status").unwrap_or_default())
}

/// Reads the `SigIgn` line, a bit mask. Its lowest bit is signal 1, SIGHUP.
fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

/// Returns the type of the file system of `path`.
pub fn filesystem_of(path: &Path) -> Option<String> {
    let path = fs::canonicalize(path).ok()?;
    kind_of(&path, &fs::read_to_string("/proc/self/mountinfo").ok()?)
}

/// Finds the mount of `path` in `/proc/self/mountinfo`, whose lines look like
/// `36 35 98:0 /root /mount/point rw,noatime - ext4 /dev/sda1
/// rw`. The longest mount point wins, and of equal ones the last.
fn kind_of(path: &Path, mounts: &str) -> Option<String> {
    let mount = |line: &str| {
        let (head, tail) = line.split_once(" - ")?;
        let point = head.split(' ').nth(4)?.to_owned();
        Some((point, tail.split(' ').next()?.to_owned()))
    };
    let holding = mounts.lines().filter_map(mount).filter(|(point, _)| path.starts_with(point));
    holding.max_by_key(|(point, _)| point.len()).map(|(_, kind)| kind)
}

/// Reads a line like `VmRSS:      1234 kB`.
fn bytes_after(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_the_process_is_known() {
        let process = Process::now();
        assert!(process.resident_bytes > 100_000, "{process:?}");
        assert!(process.open_files >= 3 && process.open_files_max > 3, "{process:?}");
        assert!(process.mappings > 3 && process.mappings_max > process.mappings, "{process:?}");
    }

    #[test]
    fn each_group_of_the_process_can_limit_its_memory() {
        let files = |group| {
            memory_files(group).iter().map(|path| path.display().to_string()).collect::<Vec<_>>()
        };
        let unified = [
            "/sys/fs/cgroup/a/b/memory.max",
            "/sys/fs/cgroup/a/b/memory.high",
            "/sys/fs/cgroup/a/memory.max",
            "/sys/fs/cgroup/a/memory.high",
            "/sys/fs/cgroup/memory.max",
            "/sys/fs/cgroup/memory.high",
        ];
        assert_eq!(files("0::/a/b"), unified);
        let root = "/sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(files("4:memory:/"), [root]);
        assert!(files("3:cpu:/a").is_empty() && files("").is_empty());
        assert!((1 << 20..u64::MAX).contains(&memory_max()));
    }

    #[test]
    fn a_path_is_on_the_innermost_mount() {
        let mounts = "1 0 8:0 / / rw - ext4 /dev/a rw\n2 1 8:1 / /data rw shared:1 - xfs /dev/b \
                      rw\n3 1 8:1 / /data rw - tmpfs tmpfs rw\nnonsense\n";
        let kind = |path| kind_of(Path::new(path), mounts);
        assert_eq!(kind("/data/quipu").as_deref(), Some("tmpfs"));
        assert_eq!(kind("/database").as_deref(), Some("ext4"));
        assert!(filesystem_of(Path::new("/proc")).is_some());
    }

    #[test]
    fn lines_are_read_and_nonsense_is_not() {
        assert_eq!(bytes_after("VmHWM:  9 kB\nVmRSS:\t  12 kB\n", "VmRSS:"), Some(12 * 1024));
        assert_eq!(bytes_after("VmRSS: x kB", "VmRSS:"), None);
        assert!(ignores_hangup("SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!ignores_hangup("SigIgn:\t0000000000001000\n") && !ignores_hangup(""));
    }
}
