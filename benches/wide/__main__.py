"""Times each feature through each interface that users call, on three nodes on this machine.

    target/tools/python/bin/python benches/wide target/release/quipu [--values FILE] [FILTER...]

`rows.py` lists the work, and `interfaces` does it. Each pair of the two is a cell, which runs on a
small input and on one ten times as large. `trial.py` says what the figures include.
"""

import argparse
import asyncio
import inspect
import random
import signal
import sys
import tempfile
import time
from itertools import batched, cycle, islice
from pathlib import Path
from typing import NoReturn

sys.path.insert(1, str(Path(__file__).resolve().parents[2] / "src/sdk/python"))

import report
from cluster import ROOT, Cluster, start_cluster
from interfaces import INTERFACES
from rows import ROWS, Row
from trial import Cost, Trial

TRIAL_TIMEOUT_SECONDS = 60
WORDS_PER_VALUE = 40


def main() -> int:
    parser = argparse.ArgumentParser("benches/wide", description=__doc__.splitlines()[0])
    parser.add_argument("program", type=Path, help="the quipu program")
    parser.add_argument("filter", nargs="*", help='run the cells with this text in "work/client"')
    parser.add_argument("--values", type=Path, help="UTF-8 lines (default: Quipu's sources)")
    parser.add_argument("--scale", type=float, default=1, help="factor for the input sizes")
    options = parser.parse_intermixed_args()
    cells = [
        (row, interface)
        for row in ROWS
        for interface, module in INTERFACES.items()
        if hasattr(module, row.operation)
        and any(text in f"{row.name}/{interface}" for text in options.filter or [""])
    ]
    if not cells:
        parser.error(f"no cell is selected: use one of {[row.name for row in ROWS]}")
    values = read_values(options.values)
    if not values:
        parser.error(f"{options.values} contains no values")

    signal.signal(signal.SIGALRM, time_out)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = []
    with (
        tempfile.TemporaryDirectory(prefix="quipu-wide-") as directory,
        start_cluster(options.program.resolve(), Path(directory)) as cluster,
    ):
        idle_share = cluster.measure_idle_share()
        for number, (row, interface) in enumerate(cells, 1):
            size = max(1, round(row.size * options.scale / 10))
            result = report.Result(row.name, interface, 10 * size)
            started = time.monotonic()
            try:
                small = measure(cluster, row, interface, list(islice(cycle(values), size)))
                large = measure(cluster, row, interface, list(islice(cycle(values), 10 * size)))
                result.costs = small, large
            except Exception as error:
                result.error = " ".join(f"{type(error).__name__}: {error}".split())
            seconds = time.monotonic() - started
            print(f"{number}/{len(cells)} ({seconds:.1f} s) {result}", file=sys.stderr)
            results.append(result)
    print(report.render(results, sum(map(len, values)) / len(values), idle_share))
    return int(any(result.error for result in results))


def read_values(file: Path | None) -> list[bytes]:
    if file:
        lines = [line for line in file.read_text().split("\n") if line.strip()]
    else:
        words = " ".join(path.read_text() for path in sorted(ROOT.glob("src/**/*.rs"))).split()
        lines = [" ".join(line) for line in batched(words, WORDS_PER_VALUE, strict=False)]
    # Both sizes must be samples of the same data.
    random.Random(0).shuffle(lines)
    return [line.encode() for line in lines]


def measure(cluster: Cluster, row: Row, interface: str, values: list[bytes]) -> Cost:
    trial = Trial(cluster, row.operation, row.batch, values)
    signal.alarm(TRIAL_TIMEOUT_SECONDS)
    try:
        row.prepare(trial)
        outcome = getattr(INTERFACES[interface], row.operation)(trial)
        received = asyncio.run(outcome) if inspect.iscoroutine(outcome) else outcome
        if received is not None or not row.checks:
            trial.expect("received", received)
        for check in row.checks:
            check(trial)
    finally:
        signal.alarm(0)
        trial.clean_up()
    assert trial.cost, "the operation must do its work inside Trial.timed"
    return trial.cost


def time_out(*_: object) -> NoReturn:
    # Not a TimeoutError, because clients retry after an OSError.
    raise RuntimeError(f"not finished after {TRIAL_TIMEOUT_SECONDS} seconds")


if __name__ == "__main__":
    sys.exit(main())
