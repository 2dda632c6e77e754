"""Celery with two worker processes: `celery_tasks.py URL... [CA_FILE]`.

The caller of the tasks uses the first URL, and each worker uses one of the next URLs. The workers
import this file, and get their settings from environment variables.
"""

import faulthandler
import os
import secrets
import ssl
import subprocess
import sys
import threading
import time

from celery import Celery, chain, group
from celery.exceptions import Ignore, SoftTimeLimitExceeded, TaskRevokedError
from celery.platforms import set_pdeathsig
from celery.worker.control import inspect_command

if __name__ == "__main__":
    URLS = [argument for argument in sys.argv[1:] if "://" in argument]
    os.environ["AMQP_URL"] = URLS[0]
    os.environ["AMQP_CA_FILE"] = "" if "://" in sys.argv[-1] else os.path.abspath(sys.argv[-1])
    # Part of each name, so that the program can run again on the same servers.
    os.environ["AMQP_RUN"] = secrets.token_hex(4)

RUN = os.environ["AMQP_RUN"]
QUEUE = f"celery-{RUN}"
WORKERS = [f"first@{RUN}", f"second@{RUN}"]
WAIT_SECONDS = 40
# The time after which a command without a reply is repeated.
REPEAT_SECONDS = 5

app = Celery("celery_tasks", broker=os.environ["AMQP_URL"], backend="rpc://")
app.conf.update(
    task_default_queue=QUEUE,
    task_send_sent_event=True,
    worker_send_task_events=True,
    # A busy worker gets no further task.
    task_acks_late=True,
    worker_prefetch_multiplier=1,
    # A failed attempt to connect or to publish must fail the test.
    broker_connection_retry=False,
    task_publish_retry=False,
)
if os.environ["AMQP_CA_FILE"]:
    app.conf.broker_use_ssl = {
        "ca_certs": os.environ["AMQP_CA_FILE"],
        "cert_reqs": ssl.CERT_REQUIRED,
        # Kombu inserts the host of the URL.
        "server_hostname": None,
    }


@app.task(name="add")
def add(first, second):
    return first + second


@app.task(name="fail", throws=(ValueError,))
def fail():
    raise ValueError("as planned")


@app.task(name="succeed_at_third_attempt", bind=True)
def succeed_at_third_attempt(task):
    if task.request.retries < 2:
        raise task.retry(countdown=0.5)
    return task.request.retries


@app.task(name="block")
def block():
    try:
        time.sleep(3600)
    except SoftTimeLimitExceeded:
        # The worker reports the revocation, which a result of the task could overtake.
        raise Ignore from None


@inspect_command()
def neighbors(state):
    """Returns the workers that this worker knows from their events."""
    return list(state.consumer.gossip.state.workers)


def expect(what, found, expected):
    if found != expected:
        raise AssertionError(f"{what}: expected {expected!r}, but found {found!r}")


def wait_for(what, find, expected):
    end = time.monotonic() + WAIT_SECONDS
    while (found := find()) != expected and time.monotonic() < end:
        time.sleep(0.1)
    expect(what, found, expected)


def expect_error(result, kind):
    error = result.get(timeout=WAIT_SECONDS, propagate=False)
    expect("the error of the task", type(error), kind)


def ask(command, workers=WORKERS, timeout=WAIT_SECONDS):
    """Sends a control command, and returns the reply of each worker."""
    replies = app.control.broadcast(command, destination=workers, reply=True, timeout=timeout)
    return {worker: reply for message in replies for worker, reply in message.items()}


class Events:
    """Receives the events of all workers and callers in a thread."""

    def __init__(self, url):
        self.received = []
        ready = threading.Event()
        handlers = {"*": self.received.append}
        receiver = app.events.Receiver(app.connection_for_read(url), handlers=handlers)
        receiver.on_consume_ready = lambda *_, **__: ready.set()
        threading.Thread(target=receiver.capture, daemon=True).start()
        expect("the event receiver has started", ready.wait(WAIT_SECONDS), True)

    def of_task(self, result):
        # The events have different senders, so they have no order.
        return sorted(event["type"] for event in self.received if event.get("uuid") == result.id)

    def of_worker(self, name):
        return {event["type"] for event in self.received if event["hostname"] == name}


def start_worker(name, url, processes):
    command = [sys.executable, "-m", "celery", "--quiet", "--app=celery_tasks", "worker"]
    command += [f"--hostname={name}", "--concurrency=1", "--heartbeat-interval=1"]
    command += ["--loglevel=error"]
    process = subprocess.Popen(
        command,
        cwd=os.path.dirname(os.path.abspath(__file__)),
        env={**os.environ, "AMQP_URL": url},
        # The worker must end even if this program is killed.
        preexec_fn=lambda: set_pdeathsig("SIGKILL"),
    )
    processes.append(process)
    # A worker misses the commands that are sent before it has bound its queue.
    wait_for(f"the ping of {name}", lambda: ask("ping", [name], 1), {name: {"ok": "pong"}})


def workers_find_each_other(processes):
    first, second = WORKERS
    start_worker(first, URLS[1 % len(URLS)], processes)
    revoked = f"revoked-{RUN}"
    app.control.revoke(revoked, destination=[first], reply=True, timeout=WAIT_SECONDS)
    start_worker(second, URLS[2 % len(URLS)], processes)
    # A worker that starts asks the other workers for their revoked tasks, which Celery calls
    # mingle. It waits only a second for replies, and a busy machine can need longer.
    for _ in range(3):
        if revoked in ask("revoked")[second]:
            break
        stop_worker(second, processes.pop())
        start_worker(second, URLS[2 % len(URLS)], processes)
    expect("the revoked tasks", ask("revoked"), {first: [revoked], second: [revoked]})
    expect_error(add.apply_async((1, 1), task_id=revoked), TaskRevokedError)
    wait_for("the gossip", lambda: ask("neighbors"), {first: [second], second: [first]})


def stop_worker(name, process):
    app.control.shutdown(destination=[name])
    expect(f"the exit code of {name}", process.wait(WAIT_SECONDS), 0)


def tasks_have_results(events):
    result = add.delay(2, 3)
    expect("the sum", result.get(timeout=WAIT_SECONDS), 5)
    expected = ["task-received", "task-sent", "task-started", "task-succeeded"]
    wait_for("the events of a task", lambda: events.of_task(result), expected)

    results = group(add.s(number, number) for number in range(20)).delay()
    expect("the sums of a group", results.get(timeout=WAIT_SECONDS), list(range(0, 40, 2)))
    result = chain(add.s(1, 2), add.s(3), add.s(4)).delay()
    expect("the sum of a chain", result.get(timeout=WAIT_SECONDS), 10)
    expect_error(fail.delay(), ValueError)


def a_task_is_retried(events):
    started = time.monotonic()
    result = succeed_at_third_attempt.delay()
    expect("the number of retries", result.get(timeout=WAIT_SECONDS), 2)
    expect("both countdowns have passed", time.monotonic() - started >= 1, True)
    wait_for("the events of retries", lambda: events.of_task(result).count("task-retried"), 2)


def workers_obey_commands(_events):
    expect("the pings", ask("ping"), {worker: {"ok": "pong"} for worker in WORKERS})
    tasks = ["add", "block", "fail", "succeed_at_third_attempt"]
    expect("the registered tasks", ask("registered"), {worker: tasks for worker in WORKERS})

    def active():
        replies = ask("active", timeout=REPEAT_SECONDS)
        return {worker: [task["name"] for task in tasks] for worker, tasks in replies.items()}

    results = [block.delay() for _ in WORKERS]
    wait_for("the active tasks", active, {worker: ["block"] for worker in WORKERS})
    for result in results:
        # This signal ends the task but not its process. A newly forked process would close the
        # connections that it has inherited from the worker.
        result.revoke(terminate=True, signal="SIGUSR1")
        expect_error(result, TaskRevokedError)
    wait_for("the active tasks after their revocation", active, {worker: [] for worker in WORKERS})


def workers_return_their_tasks_when_they_stop(events, processes):
    # A worker keeps a task unacknowledged until its countdown ends.
    for _ in WORKERS:
        add.apply_async((0, 0), countdown=3600)

    def scheduled():
        return sum(map(len, ask("scheduled", timeout=REPEAT_SECONDS).values()))

    wait_for("the scheduled tasks", scheduled, 2)
    for name, process in zip(WORKERS, processes):
        stop_worker(name, process)
        expected = {"worker-online", "worker-heartbeat", "worker-offline"}
        wait_for(f"the events of {name}", lambda: events.of_worker(name) & expected, expected)
    with app.connection_for_write() as connection:
        channel = connection.default_channel

        def counts():
            queue = channel.queue_declare(QUEUE, passive=True)
            return queue.message_count, queue.consumer_count

        wait_for("the numbers of tasks and of consumers", counts, (2, 0))
        channel.queue_delete(QUEUE)
        channel.exchange_delete(QUEUE)


def main():
    # Celery waits for the response to a method without a time limit.
    faulthandler.dump_traceback_later(3 * WAIT_SECONDS, exit=True)
    events = Events(URLS[-1])
    processes = []
    workers_find_each_other(processes)
    print("passed: workers_find_each_other", flush=True)
    for situation in [tasks_have_results, a_task_is_retried, workers_obey_commands]:
        situation(events)
        print(f"passed: {situation.__name__}", flush=True)
    workers_return_their_tasks_when_they_stop(events, processes)
    print("passed: workers_return_their_tasks_when_they_stop", flush=True)


if __name__ == "__main__":
    main()
