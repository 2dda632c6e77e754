"""The Go library. `driver.go` does the work, and its start-up is not timed."""

import subprocess
from functools import cache
from pathlib import Path
from subprocess import PIPE

from cluster import ROOT
from trial import CONCURRENCY, Trial


@cache
def build(directory: Path) -> Path:
    driver = directory / "driver"
    source = Path(__file__).with_name("driver.go").resolve()
    subprocess.run(["go", "build", "-C", ROOT / "tests/tools", "-o", driver, source], check=True)
    return driver


def drive(trial: Trial) -> int:
    file = trial.cluster.directory / "input"
    file.write_bytes(b"".join(b"%b:%b\n" % record for record in trial.records))
    command: list[str | Path] = [build(trial.cluster.directory), trial.operation, trial.address]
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


produce = replay = search_key = consume = transform = drive
work = work_atomically = append = request = drive
