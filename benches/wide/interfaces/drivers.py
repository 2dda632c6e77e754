"""The libraries in other languages, each with a driver program whose start-up is not timed.

A driver connects, prints "ready", and waits for a line of input. Then it does the work, prints the
number of records or an error, and waits again, so that its clock can be read.
"""

import subprocess
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace

from cluster import ROOT
from trial import CONCURRENCY, Trial

type Command = list[str | Path]
# Builds a driver in a directory, and returns the command that starts it.
type Build = Callable[[Path], Command]

SOURCES = Path(__file__).resolve().parent
OPERATIONS = ["produce", "replay", "search_key", "consume", "work", "append"]
OPERATIONS += ["history", "latest", "replay_by_event_time"]


@cache
def build_go(directory: Path) -> Command:
    driver = directory / "driver"
    build: Command = ["go", "build", "-C", ROOT / "tests/tools", "-o", driver]
    subprocess.run([*build, SOURCES / "driver.go"], check=True)
    return [driver]


@cache
def build_java(directory: Path) -> Command:
    target = ROOT / "src/sdk/java/target"
    path = f"{directory}:{target}/classes:{target}/dependency/*"
    subprocess.run(["javac", "-d", directory, "-cp", path, SOURCES / "Driver.java"], check=True)
    return ["java", "--enable-native-access=ALL-UNNAMED", "-cp", path, "Driver"]


def drive(build: Build, trial: Trial) -> int:
    file = trial.cluster.directory / "input"
    file.write_bytes(b"".join(b"%b:%b\n" % record for record in trial.lookups or trial.records))
    command = [*build(trial.cluster.directory), trial.operation, trial.address]
    command += [trial.name, trial.output, file, str(CONCURRENCY)]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True) as driver:
        assert driver.stdin and driver.stdout
        try:
            if (answer := driver.stdout.readline()) == "ready\n":
                with trial.timed(driver.pid):
                    print(file=driver.stdin, flush=True)
                    answer = driver.stdout.readline()
        finally:
            driver.kill()
    if not answer.strip().isdigit():
        raise RuntimeError(answer or "the driver has crashed")
    return int(answer)


def interface(build: Build, *more_operations: str) -> SimpleNamespace:
    return SimpleNamespace(dict.fromkeys([*OPERATIONS, *more_operations], partial(drive, build)))


GO = interface(build_go, "transform", "work_atomically", "request")
JAVA = interface(build_java)
TYPESCRIPT = interface(lambda _: ["node", SOURCES / "driver.ts"])
