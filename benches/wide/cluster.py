"""Three nodes on loopback ports, and the clock of their processor time."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import quipu
from quipu.v1.cluster_pb2 import DescribeClusterRequest

ROOT = Path(__file__).resolve().parents[2]
NODE_IDS = (1, 2, 3)


@dataclass(frozen=True)
class Cluster:
    program: Path
    directory: Path
    addresses: dict[int, str]
    pids: list[int]
    admin: quipu.Client

    def processor_seconds(self) -> float:
        return sum(map(processor_seconds, self.pids))

    def measure_idle_share(self) -> float:
        """Returns the share of a core that the nodes use without clients."""
        time.sleep(0.5)
        before = self.processor_seconds()
        time.sleep(1)
        return self.processor_seconds() - before


def processor_seconds(pid: int) -> float:
    """Reads the clock of all threads of a process, whose id `clock_getcpuclockid` computes so."""
    return time.clock_gettime(~pid << 3 | 2)


@contextmanager
def start_cluster(program: Path, directory: Path) -> Iterator[Cluster]:
    # The user's own settings must neither reconfigure the nodes nor redirect the clients.
    for name in list(os.environ):
        if name.startswith(("QUIPU_", "AWS_")) or name.lower().endswith("_proxy"):
            del os.environ[name]

    free = iter(free_addresses(3 * len(NODE_IDS)))
    clients, peers, monitors = ({node: next(free) for node in NODE_IDS} for _ in range(3))
    seeds = ",".join(f"{node}@{address}" for node, address in peers.items())
    with ExitStack() as stack:
        log = stack.enter_context((directory / "log").open("a"))
        stack.callback(print_errors, directory / "log")
        pids = []
        for node in NODE_IDS:
            command = [str(program), "serve", f"--node-id={node}", f"--seeds={seeds}"]
            command += [f"--listen={clients[node]}", f"--peer-listen={peers[node]}"]
            command += [f"--http-listen={monitors[node]}", f"--data-dir={directory / str(node)}"]
            command += ["--webhook-allow=127.0.0.1/32"]
            process = stack.enter_context(subprocess.Popen(command, stderr=log))
            stack.callback(process.kill)
            pids.append(process.pid)
        admin = stack.enter_context(quipu.connect(",".join(clients.values())))
        # A topic that is created before all nodes have registered could have fewer replicas.
        while len(admin.call(DescribeClusterRequest()).nodes) < len(NODE_IDS):
            time.sleep(0.1)
        yield Cluster(program, directory, clients, pids, admin)


def print_errors(log: Path) -> None:
    for line in log.read_text().splitlines():
        if " INFO " not in line and " WARN " not in line:
            print("a node has logged:", line, file=sys.stderr)


def free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in held]
