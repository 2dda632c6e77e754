//! Redis Streams, if `benches/rivals/drivers/setup.sh` has installed it: one server with an
//! append-only file.

use std::fs;
use std::path::Path;

use quipu_benches::peers::{Driver, Load, installed};
use quipu_benches::processes::{Process, free_addresses};

/// Starts a server with a directory below `root`, and a driver that appends to its streams.
/// Acknowledged records are on disk if `is_synced`, otherwise within a second. Returns `None` if
/// the server is not installed or fails.
pub(crate) fn start(root: &Path, is_synced: bool, load: Load) -> Option<Driver> {
    let [server, driver] = installed("Redis", ["redis/redis-server", "release/quipu-peers"])?;
    let sync = if is_synced { "always" } else { "everysec" };
    let root = root.join(format!("redis-{sync}"));
    fs::create_dir_all(&root).expect("a directory can be created");
    let [address]: [String; 1] = free_addresses();
    let (host, port) = address.split_once(':').expect("an address has a port");
    let dir = root.to_str().expect("the directory's name is text");
    let arguments = [
        ["--bind", host],
        ["--port", port],
        ["--dir", dir],
        ["--appendonly", "yes"],
        ["--appendfsync", sync],
        ["--save", ""],
    ];
    let process = Process::start(&server, arguments.as_flattened(), &root.join("server.log"));
    let numbers = [load.streams, load.connections, load.record_bytes, load.in_flight];
    let url = format!("redis://{address}");
    Driver::start(
        &driver,
        "redis",
        &numbers,
        (load.input, load.record_bytes),
        &url,
        vec![process],
        &root,
    )
}
