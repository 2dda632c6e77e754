//! Kafka with three brokers, if `benches/rivals/drivers/setup.sh` has installed it.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quipu_benches::inputs::Input;
use quipu_benches::peers::{Driver, Load, installed};
use quipu_benches::processes::{Process, free_addresses};

const BROKERS: usize = 3;
/// A cluster id in Kafka's format. Each bench has brokers of its own.
const CLUSTER_ID: &str = "cXVpcHUtYmVuY2gta2Fma2";

/// Starts brokers with directories below `root`, and a driver that publishes to them. By default,
/// records are acknowledged when all replicas in sync have received them. If `is_synced`, each
/// broker syncs them before that. Returns `None` if Kafka is not installed or fails.
pub(crate) fn start(root: &Path, is_synced: bool, load: Load) -> Option<Driver> {
    let root = root.join(format!("kafka-{}", if is_synced { "synced" } else { "default" }));
    let settings = if is_synced { "log.flush.interval.messages=1" } else { "" };
    let (clients, processes) = start_brokers(&root, settings)?;
    drive(&clients, processes, &root, load)
}

/// Starts brokers with further lines of configuration. Returns their addresses and processes.
pub(crate) fn start_brokers(root: &Path, settings: &str) -> Option<(Vec<String>, Vec<Process>)> {
    let [libraries] = installed("Kafka", ["kafka/libs"])?;
    fs::create_dir_all(root).expect("a directory can be created");
    let clients: [String; BROKERS] = free_addresses();
    let controllers: [String; BROKERS] = free_addresses();
    let voter = |(n, address): (usize, &String)| format!("{}@{address}", n + 1);
    let voters: Vec<String> = controllers.iter().enumerate().map(voter).collect();
    let mut processes = Vec::new();
    for (n, (client, controller)) in (1..).zip(clients.iter().zip(&controllers)) {
        let dir = root.join(n.to_string());
        let config = format!(
            "process.roles=broker,controller\n\
             node.id={n}\n\
             controller.quorum.voters={}\n\
             controller.listener.names=CONTROLLER\n\
             listeners=PLAINTEXT://{client},CONTROLLER://{controller}\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT\n\
             log.dirs={}\n\
             {settings}\n",
            voters.join(","),
            dir.display(),
        );
        processes.push(start_broker(&libraries, &root.join(format!("{n}.properties")), &config)?);
    }
    Some((clients.into(), processes))
}

/// Like [`drive`], with a load of `drivers/Clients.java`.
pub(crate) fn drive_java(
    servers: &[String],
    processes: Vec<Process>,
    root: &Path,
    (load, numbers): (&str, &[usize]),
    values: (Input, usize),
) -> Option<Driver> {
    let driver = Path::new(env!("CARGO_MANIFEST_DIR")).join("rivals/drivers/java-clients");
    Driver::start(&driver, load, numbers, values, &servers.join(","), processes, root)
}

/// Starts a driver that publishes through librdkafka to servers that speak Kafka's protocol. It
/// ends the processes of the servers with itself.
pub(crate) fn drive(
    servers: &[String],
    processes: Vec<Process>,
    root: &Path,
    load: Load,
) -> Option<Driver> {
    drive_as("kafka", servers, processes, root, load)
}

/// Like [`drive`], with any driver for Kafka of `drivers/src/main.rs`.
pub(crate) fn drive_as(
    kind: &str,
    servers: &[String],
    processes: Vec<Process>,
    root: &Path,
    load: Load,
) -> Option<Driver> {
    let [driver] = installed("Kafka", ["release/quipu-peers"])?;
    let numbers = [load.streams, load.connections, load.record_bytes, load.in_flight];
    Driver::start(
        &driver,
        kind,
        &numbers,
        (load.input, load.record_bytes),
        &servers.join(","),
        processes,
        root,
    )
}

fn start_broker(libraries: &Path, path: &PathBuf, config: &str) -> Option<Process> {
    fs::write(path, config).expect("a configuration can be written");
    let class_path = libraries.join("*").into_os_string();
    let java = |class: &str, arguments: &[&str]| {
        let mut all: Vec<OsString> = vec!["-Xms1g".into(), "-Xmx1g".into(), "-cp".into()];
        all.extend([class_path.clone(), class.into()]);
        all.extend(arguments.iter().map(OsString::from));
        all
    };
    let file = path.to_str().expect("the path is text");
    let format = java("kafka.tools.StorageTool", &["format", "-t", CLUSTER_ID, "-c", file]);
    let formatted = Command::new("java").args(format).output();
    match formatted {
        Ok(output) if output.status.success() => {}
        failed => {
            eprintln!("Kafka cannot format a directory: {failed:?}");
            return None;
        }
    }
    let arguments = java("kafka.Kafka", &[file]);
    Some(Process::start(Path::new("java"), &arguments, &path.with_extension("log")))
}
