//! RabbitMQ, if `benches/rivals/drivers/setup.sh` has installed it: a cluster of three nodes with
//! quorum queues.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use crate::peers::{Driver, Load, installed};
use crate::processes::{Process, free_addresses};

const NODES: usize = 3;
/// The kernel of Erlang listens for other nodes on loopback only.
const ERLANG: &str = "-kernel inet_dist_use_interface {127,0,0,1} -setcookie bench";

/// Starts the nodes with directories below `root`, and a driver for their queues. Returns `None` if
/// the nodes are not installed or fail.
pub(crate) fn start(root: &Path, load: Load) -> Option<Driver> {
    let programs = ["rabbitmq/rabbitmq-server", "rabbitmq/epmd", "release/quipu-peers"];
    let [server, names, driver] = installed("RabbitMQ", programs)?;
    let root = root.join("rabbitmq");
    fs::create_dir_all(&root).expect("a directory can be created");
    let port = |address: &String| address.rsplit(':').next().expect("there is a port").to_owned();
    let [names_port] = free_addresses::<1>().each_ref().map(port);
    let clients: [String; NODES] = free_addresses();
    let peers: [String; NODES] = free_addresses();
    let mut config = "cluster_formation.peer_discovery_backend = classic_config\n".to_owned();
    for n in 1..=NODES {
        writeln!(config, "cluster_formation.classic_config.nodes.{n} = bench{n}@localhost")
            .expect("text can be written to a string");
    }
    let config_file = root.join("rabbitmq.conf");
    fs::write(&config_file, config).expect("a configuration can be written");
    let plugins = root.join("plugins");
    fs::write(&plugins, "[].").expect("a configuration can be written");
    let log = |name: &str| root.join(format!("{name}.log"));
    let listen = ["-address", "127.0.0.1", "-port", &names_port];
    let mut processes = vec![Process::start(&names, &listen, &log("names"))];
    for (n, (client, peer)) in (1..=NODES).zip(clients.iter().zip(&peers)) {
        let data = root.join(n.to_string());
        fs::create_dir_all(&data).expect("a directory can be created");
        let path = |path: &Path| path.display().to_string();
        let variables = [
            ("HOME", path(&root)),
            ("ERL_EPMD_PORT", names_port.clone()),
            ("RABBITMQ_NODENAME", format!("bench{n}@localhost")),
            ("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1".to_owned()),
            ("RABBITMQ_NODE_PORT", port(client)),
            ("RABBITMQ_DIST_PORT", port(peer)),
            ("RABBITMQ_CONFIG_FILE", path(&config_file)),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", path(&plugins)),
            ("RABBITMQ_MNESIA_BASE", path(&data)),
            ("RABBITMQ_LOG_BASE", path(&data)),
            ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", ERLANG.to_owned()),
            // The script becomes the server instead of starting it.
            ("RUNNING_UNDER_SYSTEMD", "1".to_owned()),
        ];
        let mut arguments: Vec<String> =
            variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        arguments.push(path(&server));
        processes.push(Process::start(Path::new("/usr/bin/env"), &arguments, &log(&n.to_string())));
    }
    let numbers = [load.streams, load.connections, load.record_bytes, load.in_flight];
    Driver::start(&driver, "rabbitmq", &numbers, &clients.join(","), processes, &root)
}
