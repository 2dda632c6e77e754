//! The processes of a bench: servers and floors.
//!
//! Each process is killed by its id when it is dropped, even if the bench panics. If the bench
//! itself is killed, the kernel kills its processes. For that, this executable runs between the
//! bench and a program: it sets its parent-death signal and then executes the program.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use quipu::client::Client;
use quipu_testing::{Addresses, Cluster, Node, command, free_address};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::runtime::Runtime;

/// The first argument of this executable when it has to execute another program.
const BECOME: &str = "become";
/// The environment variable with the path of another build of Quipu.
const PROGRAM: &str = "QUIPU_BENCH_PROGRAM";

/// Unit of the processor times that Linux reports.
const TICKS_PER_SECOND: u64 = 100;

/// A role of this executable, by name. It gets the remaining arguments.
pub type Role<'a> = (&'a str, fn(&[String]));

/// Runs the role of this process if it is a child, and then does not return.
///
/// The first argument is the name of the role.
pub fn run_role(roles: &[Role<'_>]) {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some((role, rest)) = arguments.split_first() else { return };
    let role_found = roles.iter().find(|(name, _)| name == role);
    if role != BECOME && role_found.is_none() {
        return;
    }
    set_parent_process_death_signal(Some(Signal::KILL)).expect("the kernel accepts a signal");
    if let Some((_, run)) = role_found {
        run(rest);
        std::process::exit(0);
    }
    let error = Command::new(&rest[0]).args(&rest[1..]).exec();
    panic!("{} cannot be started: {error}", rest[0]);
}

/// A process that is killed when this is dropped.
pub struct Process(quipu_testing::Process);

impl Process {
    /// Starts a program without Quipu's environment variables. Its output goes to `log`.
    pub fn start<A: AsRef<OsStr>>(program: &Path, arguments: &[A], log: &Path) -> Self {
        let mut command = command(this_executable());
        // Cargo sets it for the compiler. Redis has the same allocator.
        command.env_remove("MALLOC_CONF");
        command.arg(BECOME).arg(program).args(arguments);
        Self(quipu_testing::Process::start(command.stdout(Stdio::null()).stderr(open_log(log))))
    }

    /// Starts a program with pipes for its input and output.
    pub fn start_with_pipes<A: AsRef<OsStr>>(
        program: &Path,
        arguments: &[A],
        log: &Path,
    ) -> (Self, Pipes) {
        let mut command = Command::new(this_executable());
        command.arg(BECOME).arg(program).args(arguments);
        Self::with_pipes(command, log)
    }

    /// Starts this executable in one of its roles.
    pub fn start_role(role: &str, arguments: &[&str], log: &Path) -> (Self, Pipes) {
        let mut command = Command::new(this_executable());
        command.arg(role).args(arguments);
        Self::with_pipes(command, log)
    }

    fn with_pipes(mut command: Command, log: &Path) -> (Self, Pipes) {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(open_log(log));
        let mut process = quipu_testing::Process::start(&mut command);
        let input = process.0.stdin.take().expect("it was piped");
        let output = BufReader::new(process.0.stdout.take().expect("it was piped"));
        (Self(process), Pipes { input, output, log: log.to_owned() })
    }

    /// Returns the processor time that the process has used.
    pub fn processor_time(&self) -> Duration {
        processor_time(self.0.0.id())
    }

    /// Suspends or resumes the process.
    pub fn suspend(&self, is_suspended: bool) {
        self.0.signal(if is_suspended { Signal::STOP } else { Signal::CONT });
    }
}

/// Returns the resources that a node uses now.
pub fn resources(node: &Node) -> Resources {
    let dir = PathBuf::from(format!("/proc/{}", node.process().0.id()));
    let status = fs::read_to_string(dir.join("status")).expect("the process runs");
    let bytes = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
        let kilobytes = kilobytes.expect("the kernel reports the memory");
        1024 * kilobytes.parse::<u64>().expect("the kernel writes numbers")
    };
    let maps = fs::read_to_string(dir.join("maps")).expect("the process runs");
    Resources {
        own_bytes: bytes("RssAnon:"),
        mapped_bytes: bytes("RssFile:") + bytes("RssShmem:"),
        files: fs::read_dir(dir.join("fd")).expect("the process runs").count(),
        mappings: maps.lines().count(),
    }
}

/// The resources of a process.
pub struct Resources {
    /// Resident memory without files.
    pub own_bytes: u64,
    /// Resident memory of mapped files.
    pub mapped_bytes: u64,
    pub files: usize,
    pub mappings: usize,
}

impl Resources {
    pub fn resident_bytes(&self) -> u64 {
        self.own_bytes + self.mapped_bytes
    }
}

/// Sends lines to a process and receives lines from it.
pub struct Pipes {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    log: PathBuf,
}

impl Pipes {
    /// Sends a line.
    pub fn write_line(&mut self, line: &str) {
        writeln!(self.input, "{line}").expect("the process reads its input");
    }

    /// Waits for the next line.
    ///
    /// # Panics
    /// Panics if the process has ended.
    pub fn read_line(&mut self) -> String {
        self.try_read_line().unwrap_or_else(|log| panic!("the process has ended: {log}"))
    }

    /// Waits for the next line. Returns the log of the process if it has ended.
    pub fn try_read_line(&mut self) -> Result<String, String> {
        let mut line = String::new();
        match self.output.read_line(&mut line).expect("the process writes text") {
            0 => Err(fs::read_to_string(&self.log).unwrap_or_default()),
            _ => Ok(line.trim().to_owned()),
        }
    }
}

fn processor_time(process: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).expect("the process runs");
    // The name of the program comes first, in parentheses.
    let fields = stat.rsplit(')').next().expect("there is a rest").split_whitespace();
    let ticks = fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().expect("a number"));
    Duration::from_millis(ticks.sum::<u64>() * 1_000 / TICKS_PER_SECOND)
}

fn this_executable() -> PathBuf {
    std::env::current_exe().expect("this executable has a path")
}

fn open_log(path: &Path) -> File {
    File::options().create(true).append(true).open(path).expect("a log can be created")
}

/// Returns addresses with free ports.
pub fn free_addresses<const N: usize>() -> [String; N] {
    [(); N].map(|()| free_address().to_string())
}

/// Quipu nodes that form one cluster.
pub struct Nodes {
    nodes: Cluster,
    /// The addresses for clients.
    pub addresses: Vec<String>,
}

impl Nodes {
    /// Starts `count` nodes with directories below `root`, and waits until they form one cluster.
    pub fn start(runtime: &Runtime, root: &Path, count: u64) -> Self {
        Self::start_with(runtime, root, count, &[])
    }

    /// Like [`Self::start`], with options of `quipu serve`.
    pub fn start_with(runtime: &Runtime, root: &Path, count: u64, options: &[&str]) -> Self {
        fs::create_dir_all(root).expect("a directory can be created");
        let mut nodes = Cluster::with_defaults(root, count);
        for node in nodes.iter_mut() {
            prepare(node);
            options.iter().for_each(|option| node.set(option));
        }
        runtime.block_on(nodes.start_all());
        Self { addresses: nodes.servers(), nodes }
    }

    /// Creates a client of all nodes.
    pub fn client(&self, runtime: &Runtime) -> Client {
        let _inside = runtime.enter();
        self.nodes.client()
    }

    /// Returns the processor time that all nodes have used.
    pub fn processor_time(&self) -> Duration {
        self.nodes.iter().map(|node| processor_time(node.process().0.id())).sum()
    }

    /// Returns the number of bytes that each node has written to the disk, and of its syncs.
    pub fn disk_work(&self) -> Vec<[u64; 2]> {
        let number = |text: &str, name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|line| line.trim().parse().ok()).expect("the value is a number")
        };
        let of = |node: &Node| {
            let io = fs::read_to_string(format!("/proc/{}/io", node.process().0.id()));
            let written = number(&io.expect("the process runs"), "write_bytes:");
            let metrics = node.get("/metrics").expect("the node runs");
            [written, number(&metrics, "quipu_storage_fsync_duration_seconds_count")]
        };
        self.nodes.iter().map(of).collect()
    }

    /// Returns the resources that each node uses now.
    pub fn resources(&self) -> Vec<Resources> {
        self.nodes.iter().map(resources).collect()
    }

    pub fn kill(&mut self, node: u64) {
        self.nodes.node(node).kill();
    }
}

/// Starts a single node. Returns it with the time until it was ready.
pub fn start_alone(dir: &Path) -> (Node, Duration) {
    let mut node = Node::with_defaults(1, dir, Addresses::free());
    prepare(&mut node);
    let started = Instant::now();
    node.start();
    node.wait_until_ready();
    (node, started.elapsed())
}

/// Makes the process of a node end with this process.
fn prepare(node: &mut Node) {
    let this = this_executable().into_os_string().into_string().expect("the path is text");
    node.wrapper = vec![this, BECOME.to_owned()];
    node.program = program();
}

/// Returns the path of the `quipu` program that the benches measure.
pub fn program() -> PathBuf {
    match std::env::var_os(PROGRAM) {
        Some(path) => crate::project_path(path),
        None => quipu_testing::program().with_file_name("quipu-measured"),
    }
}
