"""The command line. Its figures include the start of the process."""

import json
import subprocess

from trial import MIDDLE, Trial


def produce(trial: Trial) -> None:
    file = trial.cluster.directory / "input"
    file.write_bytes(b"".join(b"%b:%b\n" % record for record in trial.records))
    run(trial, "produce", trial.name, f"--file={file}", "--key-separator=:")


def replay(trial: Trial, *options: str) -> int:
    return run(trial, "consume", trial.name, "--until-end", *options).count(b"\n")


def consume(trial: Trial) -> int:
    output = run(trial, "consume", f"--group={trial.name}", f"--max-records={trial.expected}")
    return output.count(b"\n")


work = consume


def search_key(trial: Trial) -> int:
    return replay(trial, f"--key={trial.records[0].key.decode()}")


def history(trial: Trial) -> int:
    trial.look_up(1)
    return search_key(trial)


def latest(trial: Trial) -> int:
    trial.look_up(1)
    key = f"--key={trial.records[0].key.decode()}"
    return run(trial, "consume", trial.name, key, "--last=1").count(b"\n")


def replay_by_event_time(trial: Trial) -> int:
    return replay(trial, f"--from=event:{MIDDLE.isoformat()}")


def search_text(trial: Trial) -> int:
    return replay(trial, f"--contains={trial.word}")


def search_like(trial: Trial) -> int:
    return replay(trial, f"--filter=value LIKE '%{trial.word}%'")


def list_dead_letters(trial: Trial) -> int:
    letters = run(trial, "queue", "dead-letters", trial.name, "--each", "--output=json")
    return sum(bool(letter["record"]) for letter in json.loads(letters))


def run(trial: Trial, *arguments: str) -> bytes:
    """Times a command that prints to a file, and returns its output."""
    file = trial.cluster.directory / "output"
    command = [str(trial.cluster.program), f"--server={trial.address}", *arguments]
    with file.open("wb") as output, trial.timed():
        process = subprocess.run(command, stdout=output, stderr=subprocess.PIPE, text=True)
    if process.returncode:
        raise RuntimeError(process.stderr)
    return file.read_bytes()
