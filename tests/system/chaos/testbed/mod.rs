//! The hosts on which the nodes of a cluster run, and the faults of their networks and disks.
//!
//! Each host has a network namespace, a file system in an image file, and a library that intercepts
//! system calls. These need root, `ip`, `nsenter` and `mkfs.ext4`.

mod net;
mod switch;
mod sys;

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use quipu_testing::image::{FileSystem, Image};
use quipu_testing::kernel::{self, Cut};
use quipu_testing::preload::Control;
use quipu_testing::{Addresses, Node, Rng, files_in};
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

use self::net::Network;
pub(crate) use self::net::Port;
pub(crate) use self::switch::Link;
pub(crate) use self::sys::enter_network;
use super::cluster::TIMEOUT;

const DISK_BYTES: u64 = 2 << 30;
const BLOCK_BYTES: u32 = 4096;

/// Only one cluster runs at a time, because it needs the whole machine.
static RUNNING: Mutex<()> = Mutex::const_new(());

/// All hosts.
pub(crate) struct Testbed {
    root: TempDir,
    network: Network,
    hosts: Vec<Host>,
    _lock: MutexGuard<'static, ()>,
}

struct Host {
    image: Image,
    data_dir: PathBuf,
    control: Control,
    addresses: Addresses,
    has_power: bool,
}

impl Testbed {
    /// Creates `count` hosts. `seed` determines which packets are lost or delayed.
    pub(crate) async fn new(count: usize, seed: u64) -> Result<Self> {
        let lock = RUNNING.lock().await;
        let root = tempfile::Builder::new().prefix("quipu-chaos-").tempdir()?;
        // The last host has no node, only workers.
        let network = Network::new(count + 1, seed).context("create network namespaces")?;
        let mut testbed = Self { root, network, hosts: Vec::new(), _lock: lock };
        for host in 0..count {
            let host = testbed.create_host(host)?;
            testbed.hosts.push(host);
        }
        Ok(testbed)
    }

    fn create_host(&self, host: usize) -> Result<Host> {
        let mut image = Image::make(FileSystem::Ext4, DISK_BYTES, BLOCK_BYTES)?;
        image.mount("defaults")?;
        let disk = image.mount_point();
        let addresses = self.network.addresses(host);
        let control = Control::new(&self.root.path().join(format!("control-{host}")))?;
        Ok(Host { image, data_dir: disk.join("data"), control, addresses, has_power: true })
    }

    /// Returns a directory that is not on the disk of a host.
    pub(crate) fn root(&self) -> &Path {
        self.root.path()
    }

    /// Returns the network namespace for workers that can be cut off.
    pub(crate) fn workers_network(&self) -> PathBuf {
        self.network.namespace(self.hosts.len())
    }

    /// Returns the port of these workers.
    pub(crate) fn workers_port(&self) -> Port {
        Port::Host(self.hosts.len())
    }

    /// Returns the address from which attackers connect.
    pub(crate) fn attacker(&self) -> Ipv4Addr {
        self.network.attacker()
    }

    pub(crate) fn data_dir(&self, host: usize) -> &Path {
        &self.hosts[host].data_dir
    }

    /// Creates a node that runs on a host.
    pub(crate) fn create_node(&self, host: usize, id: u64) -> Node {
        let Host { data_dir, addresses, control, .. } = &self.hosts[host];
        let mut node = Node::new(id, data_dir, *addresses);
        node.wrapper = self.network.enter(host);
        node.timeout = TIMEOUT;
        node.set("--storage-disk-free-limit=16MiB");
        node.set("--storage-emergency-reserve=4MiB");
        if let Some(program) = std::env::var_os("QUIPU_CHAOS_SERVER") {
            node.program = program.into();
        }
        control.attach(&mut node);
        node
    }

    /// Returns the faults of the system calls on a host.
    pub(crate) fn control(&self, host: usize) -> &Control {
        &self.hosts[host].control
    }

    /// Sets the quality of the network from one port to another.
    pub(crate) fn set_link(&self, from: Port, to: Port, link: Link) {
        self.network.set_link(from, to, link);
    }

    /// Ends all faults of the network and of system calls. Clocks stay wrong.
    pub(crate) fn clear(&self) {
        self.network.clear();
        self.hosts.iter().for_each(|host| host.control.clear());
    }

    /// Cuts the power of a disk, sometimes after the kernel has written some of the dirty pages.
    /// Processes get I/O errors until the power is restored.
    pub(crate) fn cut_power(&mut self, host: usize, rng: &mut Rng) -> Result<()> {
        let host = &mut self.hosts[host];
        if !host.has_power {
            return Ok(());
        }
        if rng.chance(500) {
            write_some_pages(&host.data_dir, rng).context("write some pages")?;
        }
        host.image.cut_power(if rng.chance(500) { Cut::Nothing } else { Cut::JournalFlushed })?;
        host.has_power = false;
        Ok(())
    }

    pub(crate) fn has_power(&self, host: usize) -> bool {
        self.hosts[host].has_power
    }

    /// Restores the power of a host, which then has a new boot id. No process may run on it.
    pub(crate) fn restore_power(&mut self, host: usize) -> Result<()> {
        let host = &mut self.hosts[host];
        host.image.unmount()?;
        host.image.mount("defaults")?;
        host.control.change_boot_id()?;
        host.has_power = true;
        Ok(())
    }

    /// Allocates all free space of a disk.
    pub(crate) fn fill_disk(&self, host: usize) -> Result<()> {
        let filler = self.filler(host);
        let file = File::options().create(true).truncate(false).write(true).open(&filler)?;
        let mut bytes = DISK_BYTES;
        while bytes >= u64::from(BLOCK_BYTES) {
            let stat = rustix::fs::statvfs(&filler)?;
            let len = file.metadata()?.len();
            bytes = bytes.min(stat.f_bavail * stat.f_frsize);
            let flags = rustix::fs::FallocateFlags::empty();
            if bytes == 0 || rustix::fs::fallocate(&file, flags, len, bytes).is_err() {
                bytes /= 2;
            }
        }
        Ok(())
    }

    /// Frees the space that `fill_disk` allocated.
    pub(crate) fn free_disk(&self, host: usize) -> Result<()> {
        match fs::remove_file(self.filler(host)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn filler(&self, host: usize) -> PathBuf {
        self.data_dir(host).with_file_name("filler")
    }
}

/// Writes random dirty pages to the disk, as the kernel can do at any time.
fn write_some_pages(dir: &Path, rng: &mut Rng) -> Result<()> {
    for path in files_in(dir) {
        if !rng.chance(300) {
            continue;
        }
        let Ok(file) = File::open(&path) else { continue };
        let pages = file.metadata()?.len() / u64::from(BLOCK_BYTES);
        for _ in 0..rng.below(4) {
            let page = rng.below(pages + 1);
            let len = rng.between(1, 16) * u64::from(BLOCK_BYTES);
            kernel::write_out(&file, page * u64::from(BLOCK_BYTES), len)?;
        }
    }
    Ok(())
}
