"""Clusters on loopback ports with TLS, operated through the command line, and their proxy."""

import http.client
import json
import subprocess
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from processes import ROOT, TIMEOUT_SECONDS, CheckError, Process, Processes, expect


@dataclass
class Node:
    id: int
    name: str
    program: Path
    client_port: int
    peer_port: int
    http_port: int
    proxied_port: int
    process: Process | None = field(default=None, init=False)


class Cluster:
    def __init__(
        self, processes: Processes, name: str, size: int, program: Path, tls: Path
    ) -> None:
        self.processes = processes
        self.name = name
        self.tls = tls
        self.bucket = processes.directory / f"{name}-bucket"
        self.nodes = [
            Node(number, f"{name}-{number}", program, *(processes.free_port() for _ in range(4)))
            for number in range(1, size + 1)
        ]
        self.servers = ",".join(f"localhost:{node.client_port}" for node in self.nodes)
        self.settings = [
            f"--cluster-name={name}",
            "--seeds=" + ",".join(f"{node.id}@127.0.0.1:{node.peer_port}" for node in self.nodes),
            f"--tls-dir={tls}",
            # Seven nodes and their clients can keep a small machine busy.
            "--raft-election-timeout=3s",
            "--raft-heartbeat-interval=500ms",
            # Segments roll and objects are completed under each version.
            "--storage-segment-size=1MiB",
            "--bucket-tail-interval=5s",
            "--bucket-object-interval=30s",
        ]
        self.proxy_port: int | None = None

    def data_of(self, node: Node) -> Path:
        return self.processes.directory / node.name

    def start(self) -> None:
        for node in self.nodes:
            self.start_node(node)
        for node in self.nodes:
            self.wait_until_ready(node)

    def start_node(self, node: Node) -> Process:
        command = [str(node.program), "serve", *self.settings]
        command += [f"--node-id={node.id}", f"--data-dir={self.data_of(node)}"]
        command += [f"--listen=127.0.0.1:{node.client_port}"]
        command += [f"--advertise=localhost:{node.client_port}"]
        command += [f"--peer-listen=127.0.0.1:{node.peer_port}"]
        command += [f"--http-listen=127.0.0.1:{node.http_port}"]
        if self.proxy_port:
            command += [f"--listeners=127.0.0.1:{node.proxied_port}=localhost:{self.proxy_port}"]
        node.process = self.processes.start(node.name, command)
        return node.process

    def stop_node(self, node: Node) -> None:
        assert node.process, f"{node.name} is not running"
        node.process.terminate()
        self.processes.expect_exit(node.process)
        node.process = None

    def wait_until_ready(self, node: Node) -> None:
        def check() -> None:
            try:
                with closing(http.client.HTTPConnection("127.0.0.1", node.http_port, 5)) as monitor:
                    monitor.request("GET", "/readyz")
                    response = monitor.getresponse()
                    expect(response.status == 200, response.read().decode())
            except OSError as error:
                raise CheckError(error) from error

        self.processes.wait_for(f"{node.name} to be ready", check)

    def run(self, *arguments: str | Path, stdin: str = "", may_fail: bool = False) -> str:
        """Runs a command with the program of the first node, and returns its output."""
        login = {
            "QUIPU_SERVER": self.servers,
            "QUIPU_CA": str(self.tls / "ca.crt"),
            "QUIPU_TOKEN": str(self.tls / "admin.token"),
        }
        result = subprocess.run(
            [self.nodes[0].program, *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            env=self.processes.environment | login,
            timeout=TIMEOUT_SECONDS,
        )
        command = " ".join(map(str, arguments))
        output = result.stdout[-2000:] + result.stderr
        if result.returncode != 0 and not may_fail:
            raise CheckError(f"`quipu {command}` failed in {self.name}: {output}")
        return result.stdout

    def describe(self, *arguments: str) -> dict[str, Any]:
        description: dict[str, Any] = json.loads(self.run(*arguments, "-o", "json"))
        return description

    def wait_for_output(self, command: str, text: str) -> None:
        def check() -> None:
            output = self.run(*command.split(), may_fail=True)
            expect(text in output, output)

        self.processes.wait_for(f"{text!r} from `quipu {command}` in {self.name}", check)


def start_proxy(processes: Processes, port: int, nodes: list[Node]) -> None:
    """Starts HAProxy with the configuration that the manual recommends."""
    config = (ROOT / "deploy/haproxy.cfg").read_text()
    config = config.replace("bind :7401", f"bind 127.0.0.1:{port}")
    # A node that only waits for a processor must keep its connections.
    config = config.replace("timeout check 1s", "timeout check 10s")
    for node in nodes:
        address = f"127.0.0.1:{node.proxied_port} port {node.http_port}"
        config = config.replace(f"{node.name}:7401 port 7601", address)
    assert ":7401" not in config, f"the proxy has a server that the test lacks:\n{config}"
    path = processes.directory / "haproxy.cfg"
    path.write_text(config)
    processes.start("haproxy", ["haproxy", "-db", "-n", "1000", "-f", path])
