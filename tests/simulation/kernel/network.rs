//! TCP connections between hosts.
//!
//! TCP hides lost, repeated and reordered packets from programs, which only see delays and broken
//! connections. So a connection here delivers its segments in order, and a fault holds segments
//! back or resets the connection. Data that a client has sent before it closed its socket still
//! arrives, possibly long after a retry.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::net::SocketAddrV4;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use quipu_testing::Rng;
use quipu_testing::rng::mix;

use super::Host;

/// The bytes that a sender can have on their way and unread. Then its writes have to wait.
const WINDOW_BYTES: usize = 256 << 10;
/// The range of the time that a segment needs without faults.
const LATENCY_MICROS: (u64, u64) = (50, 500);
/// The first port that the system assigns. The ports below it are left to the test.
const FIRST_FREE_PORT: u16 = 10_000;

/// An error number of the C library.
pub(super) type Errno = libc::c_int;

/// One end of a connection. The two ends have neighboring numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EndId(usize);

/// Something that can become ready for reading or writing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Socket {
    Listener(SocketAddrV4),
    Stream(EndId),
}

/// All connections, and the faults of the network.
pub struct Network {
    now: Duration,
    rng: Rng,
    ends: Vec<End>,
    /// The connections that each listener has not accepted yet.
    listeners: BTreeMap<SocketAddrV4, VecDeque<EndId>>,
    next_port: u16,
    /// The time at which the next segment for an end arrives.
    arrivals: BTreeSet<(Duration, EndId)>,
    /// The ends whose next segment waits for the end of a fault.
    held: BTreeSet<EndId>,
    /// The sockets whose state has changed.
    changed: Vec<Socket>,
    /// The directions in which no packet arrives.
    cuts: BTreeSet<(Host, Host)>,
    without_power: BTreeSet<Host>,
    extra_latency_max: Duration,
    fingerprint: u64,
}

struct End {
    address: SocketAddrV4,
    /// True while a program has the socket, or a listener has it for a program.
    is_open: bool,
    is_connected: bool,
    /// The segments that are on their way to this end, each with its earliest arrival.
    incoming: VecDeque<(Duration, Segment)>,
    received: BytesMut,
    /// The bytes in `incoming` and `received`.
    unread_bytes: usize,
    has_received_fin: bool,
    has_sent_fin: bool,
    error: Option<Errno>,
}

enum Segment {
    Syn,
    SynAck,
    Data(Vec<u8>),
    Fin,
    Reset,
}

impl EndId {
    fn peer(self) -> Self {
        Self(self.0 ^ 1)
    }
}

/// The faults.
impl Network {
    /// Holds back all packets from one host to another, until [`Self::heal`].
    pub fn cut(&mut self, from: Host, to: Host) {
        self.cuts.insert((from, to));
    }

    /// Delays each segment by a random time, until [`Self::heal`].
    pub fn set_extra_latency(&mut self, max: Duration) {
        self.extra_latency_max = max;
    }

    /// Ends all cuts and the extra latency.
    pub fn heal(&mut self) {
        self.cuts.clear();
        self.extra_latency_max = Duration::ZERO;
        self.release_held();
    }

    /// Switches a host off or on. Other hosts learn that its connections are gone only when they
    /// send after its return.
    pub fn set_power(&mut self, host: Host, has_power: bool) {
        if has_power {
            self.without_power.remove(&host);
            self.release_held();
        } else {
            self.without_power.insert(host);
        }
    }

    /// Holds back the segments of some connections to or from a host for a while, in one direction.
    /// Other connections overtake them.
    pub fn stall(&mut self, host: Host, per_mille: u64, time: Duration) {
        for end in self.random_ends(host, per_mille) {
            let end = if self.rng.chance(500) { end } else { end.peer() };
            self.enqueue(end, self.now + time, Segment::Data(Vec::new()));
        }
    }

    /// Resets some connections to or from a host, as a firewall does. One end learns of the reset
    /// at once, and the other end after the data that is on its way. So a request can take effect
    /// although its client has got an error.
    pub fn reset(&mut self, host: Host, per_mille: u64) {
        for end in self.random_ends(host, per_mille) {
            let end = if self.rng.chance(500) { end } else { end.peer() };
            self.receive(end, Segment::Reset);
            self.transmit(end, Segment::Reset);
        }
    }

    fn random_ends(&mut self, host: Host, per_mille: u64) -> Vec<EndId> {
        let is_live = |end: &End| *end.address.ip() == host && end.is_open && end.is_connected;
        let live = (0..self.ends.len()).filter(|at| is_live(&self.ends[*at]));
        live.filter(|_| self.rng.chance(per_mille)).map(EndId).collect()
    }

    fn release_held(&mut self) {
        let now = self.now;
        self.arrivals.extend(mem::take(&mut self.held).into_iter().map(|end| (now, end)));
    }
}

/// The calls of programs.
impl Network {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            now: Duration::ZERO,
            rng,
            ends: Vec::new(),
            listeners: BTreeMap::new(),
            next_port: FIRST_FREE_PORT,
            arrivals: BTreeSet::new(),
            held: BTreeSet::new(),
            changed: Vec::new(),
            cuts: BTreeSet::new(),
            without_power: BTreeSet::new(),
            extra_latency_max: Duration::ZERO,
            fingerprint: 0,
        }
    }

    /// Opens a listener. Port 0 takes a free port.
    pub(super) fn listen(&mut self, host: Host, port: u16) -> Result<Socket, Errno> {
        let address = SocketAddrV4::new(host, if port == 0 { self.free_port() } else { port });
        if self.listeners.contains_key(&address) {
            return Err(libc::EADDRINUSE);
        }
        self.listeners.insert(address, VecDeque::new());
        Ok(Socket::Listener(address))
    }

    pub(super) fn accept(&mut self, listener: SocketAddrV4) -> Result<EndId, Errno> {
        self.listeners.get_mut(&listener).and_then(VecDeque::pop_front).ok_or(libc::EAGAIN)
    }

    /// Begins to connect. The socket becomes writable when it is connected, or has an error.
    pub(super) fn connect(&mut self, host: Host, to: SocketAddrV4) -> EndId {
        let client = EndId(self.ends.len());
        let from = SocketAddrV4::new(host, self.free_port());
        self.ends.extend([End::new(from, true), End::new(to, false)]);
        self.transmit(client, Segment::Syn);
        client
    }

    fn free_port(&mut self) -> u16 {
        self.next_port = self.next_port.checked_add(1).unwrap_or(FIRST_FREE_PORT);
        self.next_port
    }

    pub(super) fn address(&self, socket: Socket) -> SocketAddrV4 {
        match socket {
            Socket::Listener(address) => address,
            Socket::Stream(end) => self.ends[end.0].address,
        }
    }

    pub(super) fn peer_address(&self, end: EndId) -> SocketAddrV4 {
        self.ends[end.peer().0].address
    }

    pub(super) fn error(&self, end: EndId) -> Option<Errno> {
        self.ends[end.0].error
    }

    /// Sends as many bytes as the window allows, and returns their number.
    pub(super) fn write(&mut self, end: EndId, mut bytes: Vec<u8>) -> Result<usize, Errno> {
        let End { error, has_sent_fin, .. } = self.ends[end.0];
        if error.is_some() || has_sent_fin {
            return Err(error.unwrap_or(libc::EPIPE));
        }
        let room = self.room(end);
        if room == 0 {
            return Err(libc::EAGAIN);
        }
        bytes.truncate(room);
        let count = bytes.len();
        self.fingerprint = mix(self.fingerprint ^ u64::from(crc32fast::hash(&bytes)));
        self.ends[end.peer().0].unread_bytes += count;
        self.transmit(end, Segment::Data(bytes));
        Ok(count)
    }

    fn room(&self, end: EndId) -> usize {
        let room = WINDOW_BYTES - self.ends[end.peer().0].unread_bytes;
        if self.ends[end.0].is_connected { room } else { 0 }
    }

    /// Returns up to `count_max` received bytes. With `is_peek`, the next read gets them again.
    pub(super) fn read(
        &mut self,
        id: EndId,
        count_max: usize,
        is_peek: bool,
    ) -> Result<Vec<u8>, Errno> {
        let was_full = self.room(id.peer()) == 0;
        let end = &mut self.ends[id.0];
        if end.received.is_empty() && !end.has_received_fin {
            return Err(end.error.unwrap_or(libc::EAGAIN));
        }
        let count = count_max.min(end.received.len());
        let bytes = end.received[..count].to_vec();
        if !is_peek {
            end.received.advance(count);
            end.unread_bytes -= count;
            self.changed.extend(was_full.then_some(Socket::Stream(id.peer())));
        }
        Ok(bytes)
    }

    /// Ends the writing.
    pub(super) fn shut_down(&mut self, end: EndId) {
        if !mem::replace(&mut self.ends[end.0].has_sent_fin, true) {
            self.transmit(end, Segment::Fin);
        }
    }

    pub(super) fn close(&mut self, socket: Socket) {
        match socket {
            Socket::Listener(address) => {
                let waiting = self.listeners.remove(&address).expect("the listener is open");
                waiting.into_iter().for_each(|end| self.close(Socket::Stream(end)));
            }
            Socket::Stream(end) => {
                self.ends[end.0].is_open = false;
                if mem::take(&mut self.ends[end.0].received).is_empty() {
                    self.shut_down(end);
                } else {
                    self.transmit(end, Segment::Reset);
                }
            }
        }
    }

    /// Returns the flags of `epoll` for a socket.
    pub(super) fn readiness(&self, socket: Socket) -> libc::c_int {
        let flag = |flag, is_set: bool| if is_set { flag } else { 0 };
        let id = match socket {
            Socket::Stream(id) => id,
            Socket::Listener(at) => return flag(libc::EPOLLIN, !self.listeners[&at].is_empty()),
        };
        let end = &self.ends[id.0];
        let failed = libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLERR | libc::EPOLLHUP;
        flag(libc::EPOLLIN, !end.received.is_empty())
            | flag(libc::EPOLLIN | libc::EPOLLRDHUP, end.has_received_fin)
            | flag(libc::EPOLLOUT, self.room(id) > 0)
            | flag(failed, end.error.is_some())
    }
}

/// The way of segments.
impl Network {
    pub(super) fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    pub(super) fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    pub(super) fn next_arrival(&self) -> Option<Duration> {
        self.arrivals.first().map(|(time, _)| *time)
    }

    pub(super) fn take_changed(&mut self) -> Vec<Socket> {
        mem::take(&mut self.changed)
    }

    fn transmit(&mut self, from: EndId, segment: Segment) {
        if self.without_power.contains(self.ends[from.0].address.ip()) {
            return;
        }
        let (min, max) = LATENCY_MICROS;
        let micros = self.rng.between(min, max + self.extra_latency_max.as_micros() as u64);
        self.enqueue(from.peer(), self.now + Duration::from_micros(micros), segment);
    }

    fn enqueue(&mut self, to: EndId, arrival: Duration, segment: Segment) {
        let incoming = &mut self.ends[to.0].incoming;
        if incoming.is_empty() {
            self.arrivals.insert((arrival, to));
        }
        incoming.push_back((arrival, segment));
    }

    /// Delivers the segments that are due.
    pub(super) fn deliver(&mut self) {
        while let Some(&(time, id)) = self.arrivals.first()
            && time <= self.now
        {
            self.arrivals.pop_first();
            let [from, to] = [id.peer(), id].map(|end| *self.ends[end.0].address.ip());
            if self.cuts.contains(&(from, to)) || self.without_power.contains(&to) {
                self.held.insert(id);
                continue;
            }
            let incoming = &mut self.ends[id.0].incoming;
            let (_, segment) = incoming.pop_front().expect("an arrival has a segment");
            self.arrivals.extend(incoming.front().map(|(next, _)| (*next, id)));
            self.receive(id, segment);
        }
    }

    fn receive(&mut self, id: EndId, segment: Segment) {
        let end = &mut self.ends[id.0];
        match segment {
            Segment::Syn => return self.receive_syn(id),
            Segment::Reset if end.is_connected => end.error = Some(libc::ECONNRESET),
            Segment::Reset => end.error = Some(libc::ECONNREFUSED),
            Segment::Fin => end.has_received_fin = end.error.is_none(),
            _ if !end.is_open || end.error.is_some() => return self.transmit(id, Segment::Reset),
            Segment::SynAck => end.is_connected = true,
            Segment::Data(bytes) => end.received.extend_from_slice(&bytes),
        }
        self.changed.push(Socket::Stream(id));
    }

    fn receive_syn(&mut self, id: EndId) {
        let end = &mut self.ends[id.0];
        let Some(waiting) = self.listeners.get_mut(&end.address) else {
            return self.transmit(id, Segment::Reset);
        };
        end.is_open = true;
        end.is_connected = true;
        waiting.push_back(id);
        self.changed.push(Socket::Listener(end.address));
        self.transmit(id, Segment::SynAck);
    }
}

impl End {
    fn new(address: SocketAddrV4, is_open: bool) -> Self {
        Self {
            address,
            is_open,
            is_connected: false,
            incoming: VecDeque::new(),
            received: BytesMut::new(),
            unread_bytes: 0,
            has_received_fin: false,
            has_sent_fin: false,
            error: None,
        }
    }
}
