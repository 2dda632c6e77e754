"""Times the history of one key among millions of records, in Quipu and in NATS JetStream.

    target/tools/python/bin/python benches/wide/history.py target/release/quipu

Each key has 20 records, which are spread over the whole log. NATS has a subject for each key, and
answers a direct get on a single server. `benches/rivals/drivers/setup.sh` installs it.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import batched
from pathlib import Path

sys.path.insert(1, str(Path(__file__).resolve().parents[2] / "src/sdk/python"))

import nats
from cluster import ROOT, free_addresses, processor_seconds, start_cluster

EVENTS_PER_KEY = 20
READS = 200
NATS_SERVER = ROOT / "target/peers/python/bin/nats-server"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("program", type=Path, help="the quipu program")
    parser.add_argument("records", type=int, nargs="*", default=[1_000_000, 10_000_000])
    options = parser.parse_args()
    for count in options.records:
        print(f"storing {count:,} records", file=sys.stderr)
        with tempfile.TemporaryDirectory(prefix="quipu-history-") as directory:
            time_quipu(options.program.resolve(), Path(directory), count)
            if NATS_SERVER.exists():
                asyncio.run(time_nats(Path(directory), count))


def events(count: int) -> Iterator[tuple[int, bytes]]:
    for number in range(count):
        key = number % (count // EVENTS_PER_KEY)
        yield key, b'{"order":%d,"event":%d,"status":"paid","currency":"EUR"}' % (key, number)


def keys_to_read(count: int) -> range:
    keys = count // EVENTS_PER_KEY
    return range(0, keys, keys // READS)[:READS]


def report(name: str, count: int, seconds: float) -> None:
    print(f"{name}, {count:,} records: {1000 * seconds:.2f} ms of processor time", flush=True)


def time_quipu(program: Path, directory: Path, count: int) -> None:
    with start_cluster(program, directory) as cluster:
        client = cluster.admin
        client.create_topic("orders", partitions=6)
        command = [str(program), "produce", "orders", "--key-separator= "]
        command += [f"--server={cluster.addresses[1]}"]
        with subprocess.Popen(command, stdin=subprocess.PIPE) as producer:
            assert producer.stdin
            producer.stdin.writelines(b"%d %b\n" % event for event in events(count))
        for name, keys, in_key_partition in [
            ("first read", range(1), False),
            ("all partitions", keys_to_read(count), False),
            ("the key's partition", keys_to_read(count), True),
        ]:
            idle_share = cluster.measure_idle_share()
            began, before = time.monotonic(), cluster.processor_seconds()
            for key in keys:
                history = client.replay("orders", key=str(key), in_key_partition=in_key_partition)
                assert len(list(history)) == EVENTS_PER_KEY
            used = cluster.processor_seconds() - before - idle_share * (time.monotonic() - began)
            report(f"Quipu, {name}", count, used / len(keys))


async def time_nats(directory: Path, count: int) -> None:
    [address] = free_addresses(1)
    host, port = address.split(":")
    options = ["--jetstream", f"--addr={host}", f"--port={port}", f"--store_dir={directory}"]
    server = await asyncio.create_subprocess_exec(NATS_SERVER, *options, stderr=subprocess.PIPE)
    try:
        assert server.stderr
        await server.stderr.readuntil(b"Server is ready")
        client = await nats.connect(address)
        stream = client.jetstream(timeout=60)
        await stream.add_stream(name="orders", subjects=["orders.*"], allow_direct=True)
        for *some, (last_key, last_value) in batched(events(count), 2_000, strict=False):
            for key, value in some:
                await client.publish(f"orders.{key}", value)
            await stream.publish(f"orders.{last_key}", last_value)
        inbox = await client.subscribe(client.new_inbox())
        before = processor_seconds(server.pid)
        for key in keys_to_read(count):
            request = json.dumps({"seq": 1, "next_by_subj": f"orders.{key}", "batch": 100})
            await client.publish("$JS.API.DIRECT.GET.orders", request.encode(), inbox.subject)
            found = 0
            while (await inbox.next_msg(timeout=60)).data:
                found += 1
            assert found == EVENTS_PER_KEY
        report("NATS", count, (processor_seconds(server.pid) - before) / READS)
        await client.close()
    finally:
        server.kill()
        await server.wait()


if __name__ == "__main__":
    main()
