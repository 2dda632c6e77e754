"""Reads what the clusters and their backups contain, and hands it to the checks."""

import re
import time
from pathlib import Path

from checks import (
    PADDING,
    Record,
    count_redeliveries,
    expect_copy,
    expect_none,
    expect_once,
    expect_order,
)
from cluster import Cluster
from load import INPUTS, LIBRARIES, RESULTS, TOPICS, Load
from processes import expect, report


def read(cluster: Cluster, topic: str) -> list[Record]:
    records = []
    for line in cluster.run("consume", topic, "--until-end", "-o", r"%p %o %v\n").splitlines():
        partition, offset, value = line.removesuffix(PADDING).split(" ", 2)
        records.append(Record(topic, int(partition), int(offset), value))
    return records


def read_all(cluster: Cluster) -> set[Record]:
    return {record for topic in TOPICS for record in read(cluster, topic)}


def check_topics(primary: Cluster, load: Load) -> None:
    """Checks the records of a load that has stopped."""
    for topic, senders in INPUTS.items():
        records = read(primary, topic)
        expect_once(topic, records, load.sent_by(senders))
        expect_order(topic, records)
        report(f"{topic} contains {len(records)} records, each once and in order")

    def check_results() -> None:
        inputs = {value for value in load.sent_by(LIBRARIES) if value.endswith("0")}
        for topic in RESULTS:
            expect_once(topic, read(primary, topic), inputs)

    primary.processes.wait_for("the results of transforms and workers", check_results)
    report("each transform and worker has stored one result for each record")


def check_deliveries(load: Load) -> None:
    for name, client in load.clients.items():
        count = count_redeliveries(name, client.events, client.commit_seconds, load.interruptions)
        report(f"{name} has received {len(client.values('got'))} records, and {count} again")


def check_compression(primary: Cluster) -> None:
    """Checks that the old clients meet a format that their version does not write."""

    def check() -> None:
        topic = primary.describe("topic", "describe", "http")
        expect(0 < int(topic["stored_bytes"]) < int(topic["received_bytes"]), str(topic)[:500])

    primary.processes.wait_for("compressed records", check)
    report(f"{primary.name} compresses records")


def check_copy(primary: Cluster, copy: Cluster) -> None:
    before = read_all(primary)

    def check() -> None:
        expect_copy(copy.name, read_all(copy), before, read_all(primary))

    primary.processes.wait_for(f"the records in {copy.name}", check)
    report(f"{copy.name} contains the {len(before)} records of {primary.name}")


def check_restore(primary: Cluster, program: Path, name: str) -> None:
    """Restores the primary's bucket into a new cluster that runs `program`."""
    before = read_all(primary)
    now_ms = time.time() * 1000

    def check_backup() -> None:
        status = primary.describe("backup", "status")
        expect(int(status.get("newest_ms", 0)) > now_ms, str(status))

    primary.processes.wait_for(f"the backup of {primary.name}", check_backup)
    restored = Cluster(primary.processes, name, 1, program, primary.tls)
    restored.start()
    restored.run("backup", "restore", primary.bucket.as_uri(), "--drill", "--yes")
    copy = read_all(restored)
    # An open transaction can hide records of the primary for a while.
    primary.processes.wait_for(name, lambda: expect_copy(name, copy, before, read_all(primary)))
    restored.stop_node(restored.nodes[0])
    report(f"{name} has restored the {len(before)} records of {primary.name}")


def check_logs(*clusters: Cluster) -> None:
    for cluster in clusters:
        for node in cluster.nodes:
            log = cluster.processes.log_of(node.name).read_text()
            errors = re.findall(r"^.*(?: ERROR |panicked at).*$", log, re.MULTILINE)
            expect_none(errors, f"{node.name} has logged errors")
