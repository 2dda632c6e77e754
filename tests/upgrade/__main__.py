"""Follows `src/docs/operations/upgrades.md` with two real versions. `run` starts this program.

The primary `hq` and its standby `dr` have three nodes and a bucket each, and `branch` mirrors
their topics.
"""

import argparse
import signal
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

from audit import (
    check_compression,
    check_copy,
    check_deliveries,
    check_logs,
    check_restore,
    check_topics,
)
from cluster import Cluster, start_proxy
from load import DIRECT_CLIENT, TOPICS, Load
from processes import CheckError, ExitError, Processes, expect, report

READY = "and ready to take over"


def upgrade(processes: Processes, old: Path, new: Path, release: Path) -> None:
    hq, dr = start_pair(processes, old)
    branch = start_mirror(hq, dr, old)
    load = Load(hq, dr, release)

    def replace(title: str, program: Path, *clusters: Cluster) -> None:
        for cluster in clusters:
            for node in cluster.nodes:
                # Clients must not notice restarts in the other clusters.
                with load.interruption() if cluster is hq else nullcontext():
                    cluster.stop_node(node)
                    node.program = program
                    cluster.start_node(node)
                    cluster.wait_until_ready(node)
                report(f"{title}: {node.name}")
            hq.wait_for_output("standby status", READY)
        load.wait_for_deliveries()

    replace("upgraded", new, branch, dr, hq)
    check_restore(hq, old, "old-restore")
    replace("rolled back", old, hq, dr, branch)
    check_copy(hq, dr)
    check_copy(hq, branch)
    replace("upgraded again", new, branch, dr, hq)

    for cluster in (branch, dr, hq):
        finalize(cluster)
    load.wait_for_progress()
    check_compression(hq)
    check_refusal_of_data(dr, old)
    check_restore(hq, new, "new-restore")
    check_refusal_of_bucket(hq, old)

    load.wait_for_deliveries()
    load.stop_program(DIRECT_CLIENT)
    dr.wait_for_output("standby status", READY)
    with load.interruption():
        report(dr.run("standby", "switchover").strip())
    dr.wait_for_output("standby status", READY)
    load.stop()

    check_topics(dr, load)
    check_deliveries(load)
    check_copy(dr, hq)
    check_copy(dr, branch)
    check_restore(dr, new, "last-restore")
    for cluster in (hq, dr):
        cluster.run("backup", "verify")
    check_logs(hq, dr, branch)
    processes.expect_running()


def generate_keys(processes: Processes, program: Path, name: str) -> Path:
    tls = processes.directory / name
    subprocess.run([program, "keygen", tls], check=True, capture_output=True)
    return tls


def start_pair(processes: Processes, program: Path) -> tuple[Cluster, Cluster]:
    tls = generate_keys(processes, program, "pair-tls")
    hq, dr = (Cluster(processes, name, 3, program, tls) for name in ("hq", "dr"))
    proxy_port = processes.free_port()
    start_proxy(processes, proxy_port, hq.nodes + dr.nodes)
    for cluster, peer in ((hq, dr), (dr, hq)):
        cluster.settings.append(f"--standby-peer={peer.servers}")
        cluster.proxy_port = proxy_port
        cluster.start()
    hq.wait_for_output("standby status", "neither")
    hq.run("standby", "failover", "--yes")
    hq.wait_for_output("standby status", READY)
    for cluster in (hq, dr):
        cluster.bucket.mkdir()
        cluster.run("backup", "set", cluster.bucket.as_uri())
    report("the pair is running")
    return hq, dr


def start_mirror(hq: Cluster, dr: Cluster, program: Path) -> Cluster:
    processes = hq.processes
    tls = generate_keys(processes, program, "branch-tls")
    branch = Cluster(processes, "branch", 1, program, tls)
    branch.start()
    token = processes.directory / "branch.token"
    token.write_text(hq.run("user", "create", "branch", "--read=*", "--group=link.*"))
    origin = [f"--from={hq.servers},{dr.servers}", f"--from-ca={hq.tls / 'ca.crt'}"]
    topics = [f"--topics={topic}" for topic in TOPICS]
    branch.run("link", "create", "hq", *origin, f"--from-token={token}", *topics)
    return branch


def finalize(cluster: Cluster) -> None:
    def formats() -> list[str]:
        return [(cluster.data_of(node) / "format.toml").read_text() for node in cluster.nodes]

    before = formats()
    # The command is refused until the cluster has learned the state of all nodes and of its peer.
    cluster.processes.wait_for(
        f"the finalization of {cluster.name}", lambda: cluster.run("cluster", "finalize", "--yes")
    )
    cluster.processes.wait_for(
        f"the new format in {cluster.name}",
        lambda: expect(set(before).isdisjoint(formats()), f"the nodes have {formats()}"),
    )
    report(f"finalized: {cluster.name}")


def check_refusal_of_data(cluster: Cluster, old: Path) -> None:
    """Checks that the old program refuses a finalized data directory, and leaves it unchanged."""
    node = cluster.nodes[-1]
    new = node.program

    def contents() -> dict[Path, bytes]:
        files = filter(Path.is_file, cluster.data_of(node).rglob("*"))
        return {file: file.read_bytes() for file in files}

    cluster.stop_node(node)
    before = contents()
    node.program = old
    cluster.processes.expect_exit(cluster.start_node(node), status=1)
    log = cluster.processes.log_of(node.name).read_text()[-1000:]
    expect("this program reads up to" in log, f"{node.name} has failed for another reason: {log}")
    expect(contents() == before, f"the old program has changed the files of {node.name}")
    node.program = new
    cluster.start_node(node)
    cluster.wait_until_ready(node)
    report(f"the old program refuses the data of {node.name}")


def check_refusal_of_bucket(cluster: Cluster, old: Path) -> None:
    empty = Cluster(cluster.processes, "refused-restore", 1, old, cluster.tls)
    empty.start()
    try:
        empty.run("backup", "restore", cluster.bucket.as_uri(), "--drill", "--yes")
    except CheckError as error:
        expect("a newer version has written it" in str(error), str(error))
    else:
        raise CheckError(f"the old program has restored the bucket of {cluster.name}")
    empty.stop_node(empty.nodes[0])
    report(f"the old program refuses the bucket of {cluster.name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--old", type=Path, required=True, help="the program before the upgrade")
    parser.add_argument("--new", type=Path, required=True, help="the program after the upgrade")
    parser.add_argument("--release", type=Path, required=True, help="the old source and drivers")
    parser.add_argument("--directory", type=Path, required=True, help="a new one for data and logs")
    options = parser.parse_args()
    directory = options.directory.resolve()
    directory.mkdir(parents=True)
    # The default action would leave the nodes running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with Processes(directory) as processes:
            upgrade(processes, options.old, options.new, options.release)
    except (CheckError, ExitError) as error:
        sys.exit(f"FAILED: {error}\nThe logs are in {directory}")
    report("passed")


if __name__ == "__main__":
    main()
