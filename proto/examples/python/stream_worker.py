"""A worker for short jobs. `python stream_worker.py 127.0.0.1:7401`, after the commands in orders.py and these:

quipu topic create emails
quipu group create mailing --topic emails --from earliest --mode queue
printf 'customer-%d\n' $(seq 1000) | quipu produce emails

It gets 100 records at a time over one stream, and ends after 10 idle seconds. All 100 jobs must be
done within their lease of 30 seconds. For long jobs, see worker.py.
"""
import queue
import secrets
import sys
import time

import grpc
from orders import connect
from quipu.v1 import queue_pb2 as q
from quipu.v1.queue_pb2_grpc import QueueServiceStub

FAILURES_MAX = 30
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE.value[0]


class Worker:
    def __init__(self, channel, group, process):
        self.stub = QueueServiceStub(channel)
        self.group = group
        self.process = process
        self.unanswered = {}  # By request id. The next stream repeats these requests.
        self.requests = queue.SimpleQueue()
        self.failures = 0

    def send(self, **call):
        request = q.WorkRequest(request_id=secrets.randbits(64), **call)
        self.unanswered[request.request_id] = request
        self.requests.put(request)

    def ask(self):
        self.send(receive=q.ReceiveRequest(
            group=self.group, max_records=100, wait_ms=10_000, call_id=secrets.randbits(64)))

    def handle(self, jobs):
        done = []
        for job in jobs:
            try:
                self.process(job.record.value)
                done.append(job.receipt)
            except Exception as error:
                self.send(nack=q.NackRequest(receipts=[job.receipt], error=str(error)))
        # The worker does not wait between these two requests, so they can share one disk write.
        self.send(ack=q.AckRequest(receipts=done))
        self.ask()

    def use_stream(self):
        for response in self.stub.Work(iter(self.requests.get, None)):
            if response.HasField("error"):
                error = response.error
                if error.code != UNAVAILABLE and not error.HasField("retry_after_ms"):
                    sys.exit(error.message)  # A retry cannot help.
                # This stream would continue, but a new one may reach a node in a better state.
                raise grpc.RpcError(error.message)
            self.failures = 0
            del self.unanswered[response.request_id]
            if response.receive.deliveries:
                self.handle(response.receive.deliveries)
            if not self.unanswered:
                self.requests.put(None)  # Closes the stream.

    def repeat_unanswered(self):
        self.requests.put(None)
        self.requests = queue.SimpleQueue()
        for request in self.unanswered.values():
            if request.HasField("receive"):
                request.receive.repetition += 1  # Gets the records of a response that was lost.
            self.requests.put(request)

    def run(self):
        self.ask()
        while self.unanswered:
            try:
                self.use_stream()
            except grpc.RpcError as error:
                self.failures += 1
                if self.failures == FAILURES_MAX:
                    raise
                print(f"{error}; trying again", file=sys.stderr)
                time.sleep(1)
                self.repeat_unanswered()


if __name__ == "__main__":
    sent = set()
    Worker(connect(sys.argv[1]), "mailing", sent.add).run()
    print(f"sent {len(sent)} emails")
