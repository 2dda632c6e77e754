"""The processes of a run, their ports, and waits that fail as soon as one of them has exited."""

import os
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_SECONDS = 180
# Outgoing connections use higher ports, so none of them takes the port of a node that restarts.
PORTS = range(24000, 25000)
STARTED = time.monotonic()

type Process = subprocess.Popen[str]


class CheckError(Exception):
    """A promise of the manual does not hold, or not yet."""


class ExitError(Exception):
    """A process has exited although it had to keep running."""


class Processes:
    """Starts programs, and kills those that remain when the `with` block ends."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.running: dict[Process, str] = {}
        self.ports = iter(PORTS)
        # The user's own settings must neither reconfigure the nodes nor redirect the clients.
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("QUIPU_", "AWS_")) and not name.lower().endswith("_proxy")
        }
        self.environment["XDG_CONFIG_HOME"] = str(directory)

    def __enter__(self) -> Processes:
        return self

    def __exit__(self, *_: object) -> None:
        for process in list(self.running):
            self.kill(process)

    def free_port(self) -> int:
        for port in self.ports:
            try:
                socket.create_server(("127.0.0.1", port)).close()
            except OSError:
                continue
            return port
        raise OSError(f"no port in {PORTS} is free")

    def log_of(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def start(
        self, name: str, command: Sequence[str | Path], variables: Mapping[str, str] | None = None
    ) -> Process:
        with self.log_of(name).open("a") as log:
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={**self.environment, **(variables or {})},
                text=True,
            )
        self.running[process] = name
        return process

    def kill(self, process: Process) -> None:
        process.kill()
        process.wait()
        del self.running[process]

    def expect_exit(self, process: Process, status: int = 0) -> None:
        process.wait(TIMEOUT_SECONDS)
        if process.returncode != status:
            raise self.exit_error(process)
        del self.running[process]

    def expect_running(self) -> None:
        for process in self.running:
            if process.poll() is not None:
                raise self.exit_error(process)

    def exit_error(self, process: Process) -> ExitError:
        name = self.running[process]
        errors = self.log_of(name).read_text()[-3000:]
        return ExitError(f"{name} has exited with status {process.returncode}:\n{errors}")

    def wait_for(self, what: str, check: Callable[[], object]) -> None:
        """Repeats a check until it raises no `CheckError`."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            self.expect_running()
            try:
                check()
                return
            except CheckError as error:
                if time.monotonic() > deadline:
                    raise CheckError(f"waited in vain for {what}: {error}") from None
            time.sleep(0.5)


def expect(condition: object, failure: str) -> None:
    if not condition:
        raise CheckError(failure)


def report(text: str) -> None:
    print(f"{time.monotonic() - STARTED:4.0f} s  {text}", flush=True)
