//! RabbitMQ, if `benches/rivals/drivers/setup.sh` has installed it: a cluster of three nodes with
//! quorum queues.

use std::fmt::Write as _;
use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use quipu_benches::peers::{Driver, Load, installed};
use quipu_benches::processes::{Process, free_addresses};

const NODES: usize = 3;
const START_TIME_MAX: Duration = Duration::from_secs(120);
/// The kernel of Erlang listens for other nodes on loopback only.
const ERLANG: &str = "-kernel inet_dist_use_interface {127,0,0,1} -setcookie bench";

/// Starts the nodes with directories below `root`, and a driver for their queues. Returns `None` if
/// the nodes are not installed or fail.
pub(crate) fn start(root: &Path, load: Load) -> Option<Driver> {
    let [driver] = installed("RabbitMQ", ["release/quipu-peers"])?;
    let root = root.join("rabbitmq");
    let (clients, processes) = start_nodes(&root)?;
    let numbers = [load.streams, load.connections, load.record_bytes, load.in_flight];
    Driver::start(
        &driver,
        "rabbitmq",
        &numbers,
        (load.input, load.record_bytes),
        &clients.join(","),
        processes,
        &root,
    )
}

/// Starts the nodes with directories below `root`. Returns their addresses for clients, and their
/// processes. Returns `None` if the nodes are not installed or fail.
pub(crate) fn start_nodes(root: &Path) -> Option<(Vec<String>, Vec<Process>)> {
    let programs = ["rabbitmq-4/bin", "rabbitmq-4/bin/rabbitmq-server", "rabbitmq-4/bin/epmd"];
    let [erlang, server, names] = installed("RabbitMQ", programs)?;
    let search_path = format!("{}:/usr/bin:/bin", erlang.display());
    fs::create_dir_all(root).expect("a directory can be created");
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
            ("HOME", path(root)),
            ("PATH", search_path.clone()),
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
    // A node listens after it has joined the cluster. A queue that is declared earlier would have
    // fewer than three replicas.
    let started = Instant::now();
    while clients.iter().any(|address| TcpStream::connect(address.as_str()).is_err()) {
        if started.elapsed() > START_TIME_MAX {
            eprintln!("RabbitMQ has not started within {START_TIME_MAX:?}");
            return None;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    Some((clients.to_vec(), processes))
}
