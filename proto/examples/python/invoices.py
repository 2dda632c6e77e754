"""Stores an invoice for each order, exactly once. `python invoices.py 127.0.0.1:7401`, after the commands in orders.py."""
import grpc, queue, sys, time
from orders import connect
from quipu.v1 import log_pb2 as q, log_pb2_grpc, transaction_pb2, transaction_pb2_grpc
from quipu.v1.group_pb2 import CommitOffsetsRequest, OffsetCommit
from quipu.v1.record_pb2 import LogRecord, RecordBatch
channel = connect(sys.argv[1])
transactions = transaction_pb2_grpc.TransactionServiceStub(channel)
while True:
    requests, member, assigned = queue.SimpleQueue(), "", {}
    requests.put(q.ConsumeRequest(join=q.ConsumeJoin(group="invoicing", plain_batches=True)))
    try:
        for response in log_pb2_grpc.LogServiceStub(channel).Consume(iter(requests.get, None)):
            member, data = response.joined.member_id or member, response.data
            assigned.update((a.assignment_id, a.generation) for a in response.assigned.assignments)
            if orders := [order for stored in data.batches for order in stored.batch.records]:
                invoices = [LogRecord(key=order.key, value=b"invoice for " + order.value) for order in orders]
                read = OffsetCommit(topic=data.topic, partition=data.partition, next_offset=data.next_offset,
                                    generation=assigned[data.assignment_id])
                transactions.Write(transaction_pb2.WriteRequest(
                    records=[q.ProduceRequest(topic="invoices", batch=RecordBatch(records=invoices))],
                    offsets=[CommitOffsetsRequest(group="invoicing", member_id=member, offsets=[read])]), timeout=10)
    except grpc.RpcError as error:  # A new member continues at the last offset that was stored.
        print(f"joining again: {error.details()}", file=sys.stderr)
        time.sleep(0.1)
