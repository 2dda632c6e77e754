//! A network switch in user space. One thread forwards all packets between nodes and clients. It
//! can lose, delay and duplicate them, and limit the bandwidth.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use quipu_testing::Rng;

use super::sys;

/// The MTU of the interfaces.
pub(super) const PACKET_BYTES: usize = 9_000;
/// The maximum number of delayed packets. More packets are lost.
const DELAYED_MAX: usize = 20_000;
/// The maximum time that a packet waits for bandwidth. Packets that would wait longer are lost.
const QUEUE_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of packets that the switch reads from a port before it continues with the next one.
const BURST: usize = 64;

/// The quality of the network from one port to another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Link {
    /// Lost packets per thousand.
    pub(crate) loss: u64,
    /// Duplicated packets per thousand.
    pub(crate) duplication: u64,
    /// The minimum and the maximum delay. Delayed packets can be reordered.
    pub(crate) delay_us: (u64, u64),
    /// The bandwidth in bytes per second, or 0 for no limit.
    pub(crate) bandwidth: u64,
}

impl Link {
    pub(crate) const DOWN: Self =
        Self { loss: 1000, duplication: 0, delay_us: (0, 0), bandwidth: 0 };
}

/// The links by source port and destination port.
type Links = Vec<Vec<Link>>;

/// The thread of the switch. Dropping this stops it.
pub(super) struct Switch {
    links: Arc<Mutex<Links>>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    /// Connects interfaces. `port_of` returns the index of the interface of an address.
    pub(super) fn start(
        ports: Vec<File>,
        port_of: impl Fn([u8; 4]) -> Option<usize> + Send + 'static,
        seed: u64,
    ) -> Self {
        let links = vec![vec![Link::default(); ports.len()]; ports.len()];
        let free_at = vec![vec![Instant::now(); ports.len()]; ports.len()];
        let links = Arc::new(Mutex::new(links));
        let is_stopped = Arc::new(AtomicBool::new(false));
        let mut forwarder = Forwarder {
            ports,
            port_of,
            links: links.clone(),
            free_at,
            delayed: BinaryHeap::new(),
            sequence: 0,
            rng: Rng::new(seed),
        };
        let stopped = is_stopped.clone();
        let thread = thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                forwarder.run_once();
            }
        });
        Self { links, is_stopped, thread: Some(thread) }
    }

    pub(super) fn set_link(&self, from: usize, to: usize, link: Link) {
        self.links.lock().expect("no holder panics")[from][to] = link;
    }

    /// Makes all links perfect.
    pub(super) fn clear(&self) {
        let mut links = self.links.lock().expect("no holder panics");
        links.iter_mut().flatten().for_each(|link| *link = Link::default());
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A delayed packet: its due time, a sequence number, the destination port and the bytes.
type Delayed = Reverse<(Instant, u64, usize, Vec<u8>)>;

struct Forwarder<F> {
    ports: Vec<File>,
    port_of: F,
    links: Arc<Mutex<Links>>,
    /// When each link has sent the packets that wait for bandwidth.
    free_at: Vec<Vec<Instant>>,
    delayed: BinaryHeap<Delayed>,
    sequence: u64,
    rng: Rng,
}

impl<F: Fn([u8; 4]) -> Option<usize>> Forwarder<F> {
    fn run_once(&mut self) {
        let now = Instant::now();
        while self.delayed.peek().is_some_and(|Reverse((due, ..))| *due <= now) {
            let Reverse((_, _, to, packet)) = self.delayed.pop().expect("the heap is not empty");
            self.send(to, &packet);
        }
        let next = self.delayed.peek().map(|Reverse((due, ..))| due.saturating_duration_since(now));
        let wait = next.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL);
        let wait_ms = i32::try_from(wait.as_micros().div_ceil(1000)).expect("it is short");
        let ready = sys::poll_readable(&self.ports, wait_ms).expect("interfaces can be polled");
        for (from, _) in ready.iter().enumerate().filter(|(_, is_ready)| **is_ready) {
            self.receive(from);
        }
    }

    fn receive(&mut self, from: usize) {
        let mut buffer = [0; PACKET_BYTES];
        for _ in 0..BURST {
            let Ok(len) = (&self.ports[from]).read(&mut buffer) else { return };
            self.forward(from, &buffer[..len]);
        }
    }

    fn forward(&mut self, from: usize, packet: &[u8]) {
        // The kernel also sends IPv6 packets, which the switch drops.
        let Some([a, b, c, d]) = packet.get(16..20).filter(|_| packet[0] >> 4 == 4) else { return };
        let Some(to) = (self.port_of)([*a, *b, *c, *d]) else { return };
        let link = self.links.lock().expect("no holder panics")[from][to];
        let copies = 1 + u64::from(self.rng.chance(link.duplication));
        for _ in 0..copies {
            if self.rng.chance(link.loss) {
                continue;
            }
            let (min, max) = link.delay_us;
            if (max, link.bandwidth) == (0, 0) {
                self.send(to, packet);
            } else if self.delayed.len() < DELAYED_MAX {
                let now = Instant::now();
                let mut sent = now;
                if link.bandwidth > 0 {
                    let free_at = &mut self.free_at[from][to];
                    sent = now.max(*free_at);
                    if sent > now + QUEUE_MAX {
                        continue;
                    }
                    sent += Duration::from_secs_f64(packet.len() as f64 / link.bandwidth as f64);
                    *free_at = sent;
                }
                self.sequence += 1;
                let due = sent + Duration::from_micros(self.rng.between(min, max));
                self.delayed.push(Reverse((due, self.sequence, to, packet.to_vec())));
            }
        }
    }

    /// Sends a packet. It is lost if the queue of the interface is full.
    fn send(&self, to: usize, packet: &[u8]) {
        let _ = (&self.ports[to]).write(packet);
    }
}
