"""A service that answers the requests of request.py. `python reply.py 127.0.0.1:7401`, after these commands:

quipu topic create questions
quipu topic create replies
quipu group create prices --topic questions --from earliest --mode queue
"""
import sys
from orders import connect
from quipu.v1 import log_pb2, log_pb2_grpc, queue_pb2 as q, queue_pb2_grpc
from quipu.v1.record_pb2 import Header, LogRecord, RecordBatch

PRICES = {b"cup": b"3 EUR", b"pot": b"12 EUR"}
channel = connect(sys.argv[1])
jobs, log = queue_pb2_grpc.QueueServiceStub(channel), log_pb2_grpc.LogServiceStub(channel)
while True:
    for job in jobs.Receive(q.ReceiveRequest(group="prices"), timeout=60).deliveries:
        headers = {header.name: header.value for header in job.record.headers}
        topic, partition = headers["reply-to"].decode().rsplit("/", 1)
        identity = Header(name="correlation-id", value=headers["correlation-id"])
        batch = RecordBatch(records=[LogRecord(value=PRICES.get(job.record.value), headers=[identity])])
        log.Produce(log_pb2.ProduceRequest(topic=topic, partition=int(partition), batch=batch), timeout=10)
        jobs.Ack(q.AckRequest(receipts=[job.receipt]), timeout=10)
