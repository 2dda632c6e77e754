"""The applications, which start before the first upgrade and are never restarted."""

import itertools
import os
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from checks import PADDING, Event, Interruption, expect_none, number_of, sender_of
from cluster import Cluster
from processes import ROOT, Process, report

# The time between two records of a sender.
PAUSE_SECONDS = 1 / float(os.environ.get("UPGRADE_RATE", "10"))
LIBRARIES = ("python", "go", "rust")
# The programs for other protocols, with the seconds of deliveries that an interruption can repeat.
# Kafka's clients commit every five seconds. The rest is an allowance for a busy machine.
STANDBY_CLIENTS = {"confluent": 8, "pika": 3}
STANDBY_SCRIPT = ROOT / "tests/system/standby/clients.py"
# This client knows only the nodes of the first primary, so it cannot follow a switchover.
DIRECT_CLIENT = "confluent_once"
OWN_CLIENTS = {"sqs": None, "sqs_fifo": None, "sns": None, "http": 3}
LIBRARY_COMMIT_SECONDS = 3
# The topics to which senders write directly, with these senders.
INPUTS = {
    "orders": LIBRARIES,
    "confluent": ("confluent",),
    "confluent_once": ("confluent_once",),
    "http": ("http",),
}
# The tasks with which each library copies every tenth of its orders to a topic of the same name.
RESULTS = ("transform", "work")
TOPICS = (*INPUTS, *RESULTS)
# The inputs of `confluent_once`, which last for an hour.
NUMBERS = round(900 / PAUSE_SECONDS)


@dataclass
class Client:
    """A client that sends values under its name, and receives those of `senders`."""

    senders: Sequence[str]
    commit_seconds: float | None
    events: list[Event] = field(default_factory=list)

    def note(self, verb: str, value: str) -> None:
        self.events.append(Event(time.monotonic(), verb, value))

    def values(self, verb: str) -> set[str]:
        return {event.value for event in self.events if event.verb == verb}

    def listen(self, process: Process) -> None:
        assert process.stdout
        for line in process.stdout:
            # The libraries print a partition and an offset between the two words.
            verb, *_, value = line.rstrip("\n").removesuffix(PADDING).split(" ")
            self.note(verb, value)


class Load:
    def __init__(self, primary: Cluster, standby: Cluster, release: Path) -> None:
        self.processes = primary.processes
        self.clients: dict[str, Client] = {}
        self.interruptions: list[Interruption] = []
        self.producers: list[Process] = []
        self.programs: dict[str, Process] = {}
        self.stopped: set[str] = set()
        self.is_stopping = threading.Event()

        create_topics(primary)
        grants = ("--read=*", "--write=*", "--manage=*", "--group=*")
        token = self.processes.directory / "shop.token"
        token.write_text(primary.run("user", "create", "shop", *grants))
        self.variables = {
            "QUIPU_CA": str(primary.tls / "ca.crt"),
            "QUIPU_TOKEN": str(token),
            "TOKEN": token.read_text().strip(),
            "PROXY": f"localhost:{primary.proxy_port}",
            "PYTHONPATH": str(release / "src/sdk/python"),
            # Without a cache, each client compiles its libraries, which takes seconds.
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPYCACHEPREFIX": str(release / "target/bytecode"),
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        servers = f"{primary.servers},{standby.servers}"
        self.start_library(
            "python", sys.executable, release / "tests/system/sdk/driver.py", servers
        )
        self.start_library("go", release / "target/go-driver", servers)
        self.start_library("rust", release / "target/debug/examples/driver", servers)
        for name, seconds in STANDBY_CLIENTS.items():
            self.start_program(name, STANDBY_SCRIPT, seconds)
        # With 0.1, an exactly-once job of librdkafka hangs after losing all its connections, as it
        # does behind a proxy. A transaction costs several times as much as a record.
        direct = {"PROXY": primary.servers, "PAUSE_SECONDS": str(4 * PAUSE_SECONDS)}
        self.start_program(DIRECT_CLIENT, STANDBY_SCRIPT, STANDBY_CLIENTS["confluent"], **direct)
        for name, limit in OWN_CLIENTS.items():
            self.start_program(name, ROOT / "tests/upgrade/clients.py", limit)

    def start_library(self, name: str, *driver: str | Path) -> None:
        """Starts the tasks that `tests/system/sdk/conformance/mod.rs` describes."""

        def start(task: str, *arguments: str) -> Process:
            command = [*driver, task, *arguments]
            return self.processes.start(f"{name}-{task}", command, self.variables)

        # The nodes compress the records of `http` after the finalization.
        client = self.clients[name] = Client((*LIBRARIES, "http"), LIBRARY_COMMIT_SECONDS)
        consumer = start("consume", name, "got", "0", "http")
        threading.Thread(target=client.listen, args=(consumer,), daemon=True).start()
        self.producers.append(start("produce"))
        threading.Thread(target=self.feed, args=(name, self.producers[-1]), daemon=True).start()
        for task in RESULTS:
            start(task, f"{name}.{task}", task)
        self.wait_for_progress()
        report(f"started: {name}")

    def feed(self, name: str, producer: Process) -> None:
        """Gives values to a producer, which must store all of them or exit with a failure."""
        assert producer.stdin
        # The next wait reports a producer that has exited.
        with suppress(BrokenPipeError), producer.stdin:
            for number in itertools.count():
                if self.is_stopping.wait(PAUSE_SECONDS):
                    return
                value = f"{name}-{number}"
                print(f"{value}:{value}", file=producer.stdin, flush=True)
                self.clients[name].note("sent", value)

    def start_program(
        self, name: str, script: Path, commit_seconds: float | None, **overrides: str
    ) -> None:
        client = self.clients[name] = Client((name,), commit_seconds)
        variables = self.variables | {"NAME": name, "PAUSE_SECONDS": str(PAUSE_SECONDS)} | overrides
        process = self.processes.start(name, [sys.executable, script], variables)
        threading.Thread(target=client.listen, args=(process,), daemon=True).start()
        self.programs[name] = process
        self.wait_for_progress()
        report(f"started: {name}")

    def sent_by(self, senders: Sequence[str]) -> set[str]:
        return {value for name in senders for value in self.clients[name].values("sent")}

    def wait_for_progress(self) -> None:
        """Waits until each client has received a value that it has sent after this call."""
        running = self.clients.keys() - self.stopped
        last = {name: max(map(number_of, self.sent_by([name])), default=0) for name in running}

        def has_continued(name: str) -> bool:
            own = (value for value in self.clients[name].values("got") if sender_of(value) == name)
            # The next value can be on its way.
            return max(map(number_of, own), default=0) > last[name] + 1

        def check() -> None:
            expect_none((it for it in running if not has_continued(it)), "clients are stuck")

        self.processes.wait_for("progress", check)

    def wait_for_deliveries(self) -> None:
        """Waits until the clients have received all values that are acknowledged now."""
        running = self.clients.keys() - self.stopped
        sent = {name: self.sent_by(self.clients[name].senders) for name in running}

        def check() -> None:
            for name, values in sent.items():
                expect_none(values - self.clients[name].values("got"), f"{name} has not received")

        self.processes.wait_for("all acknowledged records", check)

    @contextmanager
    def interruption(self) -> Iterator[None]:
        """Allows redeliveries because of what happens in the `with` block."""
        start = time.monotonic()
        yield
        self.wait_for_progress()
        self.interruptions.append(Interruption(start, time.monotonic()))

    def stop(self) -> None:
        """Stops all senders. The libraries' transforms and workers continue."""
        self.is_stopping.set()
        for producer in self.producers:
            self.processes.expect_exit(producer)
        self.wait_for_deliveries()
        for name in list(self.programs):
            self.stop_program(name)

    def stop_program(self, name: str) -> None:
        self.processes.kill(self.programs.pop(name))
        self.stopped.add(name)


def create_topics(primary: Cluster) -> None:
    for topic in (*TOPICS, "numbers"):
        primary.run("topic", "create", topic, f"--partitions={3 if topic in INPUTS else 1}")
    primary.run("produce", "numbers", stdin="".join(f"{number}\n" for number in range(NUMBERS)))
    for name in LIBRARIES:
        orders = ("--topic=orders", "--from=earliest")
        own = f"--filter=key LIKE '{name}-%0'"
        primary.run("group", "create", name, *orders, "--topic=http")
        primary.run("group", "create", f"{name}.transform", *orders, own)
        primary.run("queue", "create", f"{name}.work", *orders, own)
