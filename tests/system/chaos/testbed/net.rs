//! Network namespaces for the hosts, and a switch between them.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use quipu_testing::Addresses;

use super::switch::{Link, PACKET_BYTES, Switch};
use super::sys;

/// The directory of the namespaces that the `ip` program creates.
const NAMESPACES: &str = "/run/netns";
/// The start of the range for tests of network devices, 198.18.0.0/15.
const RANGE: [u8; 2] = [198, 18];
/// The last bytes of the addresses of the clients, of the attackers and of the first host.
/// Clients and attackers share an interface.
const CLIENTS: u8 = 1;
const ATTACKERS: u8 = 2;
const FIRST_HOST: u8 = 11;

/// A port of the switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Clients,
    Host(usize),
}

impl Port {
    fn index(self) -> usize {
        match self {
            Self::Clients => 0,
            Self::Host(host) => host + 1,
        }
    }
}

/// The network namespaces. Dropping this removes them.
pub(super) struct Network {
    namespaces: Vec<String>,
    /// The third byte of all addresses.
    subnet: u8,
    switch: Option<Switch>,
}

impl Network {
    /// Creates the namespaces. Needs root and the `ip` program.
    pub(super) fn new(hosts: usize, seed: u64) -> Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "only root can create namespaces");
        // Other processes can run this test at the same time.
        let id = std::process::id();
        // Clients can outlive the interfaces. Their packets must not reach another network.
        let [a, b] = RANGE;
        let range = format!("{a}.{b}.0.0/15");
        run("ip", &["route", "replace", "unreachable", &range, "metric", "4000"])?;
        let subnet = (id % 250) as u8 + 1;
        let mut network = Self { namespaces: Vec::new(), subnet, switch: None };
        let mut ports = vec![network.create_interface(CLIENTS, None)?];
        let attackers = format!("{}/32", network.attacker());
        run("ip", &["addr", "add", &attackers, "dev", &network.device(CLIENTS)])?;
        for host in 0..hosts {
            let name = format!("quipu-{id}-{host}");
            run("ip", &["netns", "add", &name])?;
            network.namespaces.push(name.clone());
            ports.push(network.create_interface(FIRST_HOST + host as u8, Some(&name))?);
        }
        let port_of = move |[a, b, c, d]: [u8; 4]| {
            let is_ours = [a, b] == RANGE && c == subnet;
            let is_client = d == CLIENTS || d == ATTACKERS;
            let port = if is_client { Some(0) } else { d.checked_sub(FIRST_HOST - 1) };
            port.map(usize::from).filter(|port| is_ours && *port <= hosts)
        };
        network.switch = Some(Switch::start(ports, port_of, seed));
        Ok(network)
    }

    fn create_interface(&self, last: u8, namespace: Option<&str>) -> Result<File> {
        let device = self.device(last);
        let file = sys::open_tun(&device).context("create a network interface")?;
        let address = format!("{}/24", self.address(last));
        let mtu = PACKET_BYTES.to_string();
        // `ip netns exec` would copy all mounts, and a disk could not be unmounted then.
        let enter = namespace.map_or_default(enter);
        let run_inside = |args: &[&str]| {
            let enter = enter.iter().map(String::as_str);
            let words: Vec<_> = enter.chain(["ip"]).chain(args.iter().copied()).collect();
            run(words[0], &words[1..])
        };
        if let Some(name) = namespace {
            run("ip", &["link", "set", "dev", &device, "netns", name])?;
            run_inside(&["link", "set", "dev", "lo", "up"])?;
        }
        run_inside(&["addr", "add", &address, "dev", &device])?;
        run_inside(&["link", "set", "dev", &device, "mtu", &mtu, "up"])?;
        Ok(file)
    }

    fn device(&self, last: u8) -> String {
        format!("quipu{}-{last}", self.subnet)
    }

    fn address(&self, last: u8) -> Ipv4Addr {
        Ipv4Addr::new(RANGE[0], RANGE[1], self.subnet, last)
    }

    pub(super) fn attacker(&self) -> Ipv4Addr {
        self.address(ATTACKERS)
    }

    pub(super) fn addresses(&self, host: usize) -> Addresses {
        let address = |port| SocketAddr::from((self.address(FIRST_HOST + host as u8), port));
        Addresses { clients: address(7401), peers: address(7501), http: address(7601) }
    }

    /// Returns the path of the namespace of a host.
    pub(super) fn namespace(&self, host: usize) -> PathBuf {
        Path::new(NAMESPACES).join(&self.namespaces[host])
    }

    /// Returns a command that runs a program in the namespace of a host.
    pub(super) fn enter(&self, host: usize) -> Vec<String> {
        enter(&self.namespaces[host])
    }

    pub(super) fn set_link(&self, from: Port, to: Port, link: Link) {
        self.switch().set_link(from.index(), to.index(), link);
    }

    /// Ends all network faults.
    pub(super) fn clear(&self) {
        self.switch().clear();
    }

    fn switch(&self) -> &Switch {
        self.switch.as_ref().expect("the switch was started")
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.switch = None;
        for name in &self.namespaces {
            let _ = run("ip", &["netns", "del", name]);
        }
    }
}

fn enter(namespace: &str) -> Vec<String> {
    vec!["nsenter".to_owned(), format!("--net={NAMESPACES}/{namespace}")]
}

fn run(program: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(program).args(args).output().context(program.to_owned())?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {}: {}", args.join(" "), error.trim());
    Ok(())
}
