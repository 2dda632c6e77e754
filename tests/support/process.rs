//! Child processes of tests, and free ports for them.

use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use quipu_engine_testing::build_dir;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpSocket;

use crate::{Wait, tls};

/// Ports below the range from which the system assigns ports to other sockets.
const PORTS: std::ops::Range<u16> = 10_000..32_000;

/// A child process. It is killed when dropped.
pub struct Process(pub Child);

impl Process {
    pub fn start(command: &mut Command) -> Self {
        let child = command.spawn();
        Self(child.unwrap_or_else(|error| panic!("{command:?} does not start: {error}")))
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.0.id()).ok().and_then(Pid::from_raw);
        let _ = kill_process(id.expect("a process has an id"), signal);
    }

    /// Returns true if the system shows a thread that has neither stopped nor ended.
    pub(crate) fn has_active_thread(&self) -> bool {
        let Ok(threads) = fs::read_dir(format!("/proc/{}/task", self.0.id())) else { return false };
        threads.flatten().any(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'S', 'D']))
        })
    }

    /// Returns the memory that the process uses now, without mapped files.
    pub fn anonymous_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        let line =
            status.lines().find(|line| line.starts_with("RssAnon:")).expect("the process runs");
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() << 10
    }

    /// Kills the process and waits until it has exited.
    pub fn kill(&mut self) {
        // This fails if the process has exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("the state of a child is available")
    }

    /// Waits until the process exits by itself.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus> {
        Wait::with_limit("the exit of a process", timeout).block_until(|| self.exit_status())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the path of the `quipu` program of this build.
pub fn program() -> PathBuf {
    build_dir().join("quipu")
}

/// Creates a command that does not depend on how the tests were started: it has no `QUIPU_`
/// variables, no input and no ignored signals. If test nodes need a token, the command has the
/// token of an administrator.
pub fn command(program: impl Into<OsString>) -> Command {
    static SIGNALS: Once = Once::new();
    SIGNALS.call_once(catch_ignored_signals);
    let mut command = Command::new(program.into());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUIPU_") {
            command.env_remove(name);
        }
    }
    if let Some(dir) = tls::of_nodes().dir {
        command.env("QUIPU_CA", dir.join("ca.crt")).env("QUIPU_TOKEN", dir.join("admin.token"));
    }
    command.stdin(Stdio::null());
    command
}

/// Keeps child processes from inheriting the signals that `nohup` or a shell's `&` made this
/// process ignore. A child inherits "ignore", but gets the default action in place of a handler. So
/// this function replaces "ignore" by a handler that does nothing.
#[allow(unsafe_code, reason = "the action of a signal has no safe interface")]
fn catch_ignored_signals() {
    extern "C" fn do_nothing(_: libc::c_int) {}
    for signal in [libc::SIGHUP, libc::SIGINT] {
        // SAFETY: all zeros are a valid `sigaction`, and the first call only writes to it. A
        // handler that does nothing can run at any time.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            if action.sa_sigaction == libc::SIG_IGN {
                libc::signal(signal, do_nothing as *const () as libc::sighandler_t);
            }
        }
    }
}

/// Returns a loopback address with a free port. A process never gets the same address twice.
pub fn free_address() -> SocketAddr {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(997);
    loop {
        let number = first.wrapping_add(COUNT.fetch_add(1, Ordering::Relaxed));
        let port = PORTS.start + (number % PORTS.len() as u32) as u16;
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        // It does not listen. A process that starts now would keep a listening socket for a moment.
        let socket = TcpSocket::new_v4().expect("the system creates a socket");
        socket.set_reuseaddr(true).expect("a new socket accepts options");
        if socket.bind(address).is_ok() {
            return address;
        }
    }
}
