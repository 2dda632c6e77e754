"""A worker with Celery. As a program, it sends tasks: the argument is their number."""

import sys

from celery import Celery

app = Celery("tasks", broker="sqs://")
# SQS delivers a message again that no worker has acknowledged, and keeps it as a dead letter in the
# end.
app.conf.update(
    task_default_queue="jobs",
    task_acks_late=True,
    task_acks_on_failure_or_timeout=False,
    worker_prefetch_multiplier=1,
    worker_enable_remote_control=False,
    worker_redirect_stdouts=False,
    broker_transport_options={"wait_time_seconds": 2, "polling_interval": 0.1},
)
failed = set()


def tell(event, job):
    """Prints a line at once, because both workers print."""
    print(f"{event} {job}\n", end="", flush=True)


@app.task
def work(job):
    tell("begin", job)
    if job == "bad" or int(job) % 20 == 0 and job not in failed:
        failed.add(job)
        tell("fail", job)
        raise RuntimeError("as planned")
    tell("end", job)


if __name__ == "__main__":
    for job in [*range(int(sys.argv[1])), "bad"]:
        work.delay(str(job))
