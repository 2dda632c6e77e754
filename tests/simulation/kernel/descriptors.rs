//! The simulated file descriptors: sockets, `eventfd` and `epoll`, as far as tokio uses them.
//!
//! Sockets never block, and `epoll` is edge-triggered: it reports a descriptor once after each
//! change.

use std::collections::BTreeMap;
use std::mem;
use std::os::fd::RawFd;

use super::Pid;
use super::network::{EndId, Errno, Network, Socket};

/// The first simulated descriptor. Real descriptors, such as standard output, are below it.
pub(super) const FIRST_FD: RawFd = 1 << 20;

/// The descriptors of all processes. No number is used twice.
#[derive(Default)]
pub(super) struct Descriptors {
    open: BTreeMap<RawFd, Descriptor>,
    opened: RawFd,
    by_socket: BTreeMap<Socket, RawFd>,
    /// The descriptors that each `epoll` instance has to report, in the order of their changes.
    changed: BTreeMap<RawFd, Vec<RawFd>>,
    /// The `epoll` instances that have got something to report.
    ready_pollers: Vec<RawFd>,
}

struct Descriptor {
    owner: Pid,
    /// `None` for a new socket, an `eventfd` and an `epoll` instance.
    socket: Option<Socket>,
    /// The `epoll` instance that watches the descriptor, and the token that it reports.
    watcher: Option<(RawFd, u64)>,
}

impl Descriptors {
    pub(super) fn open(&mut self, owner: Pid) -> RawFd {
        let fd = FIRST_FD + self.opened;
        self.opened += 1;
        self.open.insert(fd, Descriptor { owner, socket: None, watcher: None });
        fd
    }

    /// Makes a new descriptor a listener, or an end of a connection.
    pub(super) fn attach(&mut self, fd: RawFd, socket: Socket) {
        self.open.get_mut(&fd).expect("the descriptor is open").socket = Some(socket);
        self.by_socket.insert(socket, fd);
    }

    pub(super) fn socket(&self, fd: RawFd) -> Option<Socket> {
        self.open.get(&fd)?.socket
    }

    pub(super) fn stream(&self, fd: RawFd) -> Result<EndId, Errno> {
        match self.socket(fd) {
            Some(Socket::Stream(end)) => Ok(end),
            _ => Err(libc::ENOTCONN),
        }
    }

    pub(super) fn close(&mut self, fd: RawFd, network: &mut Network) {
        if let Some(socket) = self.open.remove(&fd).and_then(|closed| closed.socket) {
            self.by_socket.remove(&socket);
            network.close(socket);
        }
    }

    pub(super) fn close_all(&mut self, owner: Pid, network: &mut Network) {
        let owned = self.open.iter().filter(|(_, descriptor)| descriptor.owner == owner);
        for fd in owned.map(|(fd, _)| *fd).collect::<Vec<_>>() {
            self.close(fd, network);
        }
    }

    /// Sets the watcher of a descriptor. Ignores real descriptors, such as the one through which
    /// tokio gets signals.
    pub(super) fn watch(&mut self, fd: RawFd, watcher: Option<(RawFd, u64)>) {
        let Some(descriptor) = self.open.get_mut(&fd) else { return };
        descriptor.watcher = watcher;
        if descriptor.socket.is_some() {
            self.notify(fd);
        }
    }

    /// Lets the watcher of a descriptor report it.
    pub(super) fn notify(&mut self, fd: RawFd) {
        let Some((epoll, _)) = self.open.get(&fd).and_then(|open| open.watcher) else { return };
        let changed = self.changed.entry(epoll).or_default();
        if !changed.contains(&fd) {
            changed.push(fd);
            self.ready_pollers.push(epoll);
        }
    }

    /// Takes the changes of the network. Returns the `epoll` instances that have got something to
    /// report.
    pub(super) fn take_ready_pollers(&mut self, network: &mut Network) -> Vec<RawFd> {
        for socket in network.take_changed() {
            if let Some(&fd) = self.by_socket.get(&socket) {
                self.notify(fd);
            }
        }
        mem::take(&mut self.ready_pollers)
    }

    /// Takes up to `count_max` events of an `epoll` instance.
    pub(super) fn poll(
        &mut self,
        epoll: RawFd,
        count_max: usize,
        network: &Network,
    ) -> Vec<libc::epoll_event> {
        let changed = self.changed.entry(epoll).or_default();
        let event = |fd| {
            let Descriptor { socket, watcher, .. } = self.open.get(&fd)?;
            let flags = socket.map_or(libc::EPOLLIN, |socket| network.readiness(socket));
            let (_, token) = watcher.filter(|_| flags != 0)?;
            Some(libc::epoll_event { events: flags as u32, u64: token })
        };
        changed.drain(..count_max.min(changed.len())).filter_map(event).collect()
    }
}
