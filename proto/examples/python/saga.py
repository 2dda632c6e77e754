"""A saga: an order takes several steps, and a failed one undoes those before. `python saga.py 127.0.0.1:7401`, after:

quipu topic create steps
quipu group create saga --topic steps --from earliest --mode queue
printf '1:reserve\n2:reserve\n' | quipu produce steps --key-separator :
"""
import sys
from orders import connect
from quipu.v1 import log_pb2, queue_pb2 as q, queue_pb2_grpc, transaction_pb2, transaction_pb2_grpc
from quipu.v1.record_pb2 import LogRecord, RecordBatch

# The next step after a success, and after a failure.
STEPS = {"reserve": ("charge", None), "charge": ("ship", "release"), "ship": (None, "refund"),
         "refund": ("release", "refund"), "release": (None, "release")}

def do(order, step):
    """Returns true if a step succeeds. After a crash it is called again, so a real step checks whether it is done."""
    print(f"order {order}: {step}")
    return (order, step) != ("2", "ship")

channel = connect(sys.argv[1])
jobs, transactions = queue_pb2_grpc.QueueServiceStub(channel), transaction_pb2_grpc.TransactionServiceStub(channel)
while found := jobs.Receive(q.ReceiveRequest(group="saga", wait_ms=2_000), timeout=60).deliveries:
    for job in found:
        step = job.record.value.decode()
        change = transaction_pb2.WriteRequest(acks=[q.AckRequest(receipts=[job.receipt])])
        if following := STEPS[step][0 if do(job.record.key.decode(), step) else 1]:
            batch = RecordBatch(records=[LogRecord(key=job.record.key, value=following.encode())])
            change.records.append(log_pb2.ProduceRequest(topic="steps", batch=batch))
        transactions.Write(change, timeout=10)  # This step ends, and the next one begins: both or neither.
