"""Sends requests and waits for their replies. `python request.py 127.0.0.1:7401 cup pot`, while reply.py runs."""
import sys, time, uuid
from orders import connect
from quipu.v1 import log_pb2 as q, log_pb2_grpc
from quipu.v1.record_pb2 import Header, LogRecord, RecordBatch

log = log_pb2_grpc.LogServiceStub(connect(sys.argv[1]))


def request(topic, value, seconds=10):
    """Stores a request. Yields the replies of all services, which arrive in partition 0 of the topic `replies`."""
    end = q.ListOffsetsRequest(topic="replies", partitions=[0], spec=q.OffsetSpec(boundary=q.LOG_BOUNDARY_LATEST))
    offset = log.ListOffsets(end, timeout=10).offsets[0].offset
    identity = Header(name="correlation-id", value=uuid.uuid4().bytes)
    record = LogRecord(value=value, headers=[Header(name="reply-to", value=b"replies/0"), identity])
    log.Produce(q.ProduceRequest(topic=topic, batch=RecordBatch(records=[record])), timeout=10)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        response = log.Fetch(q.FetchRequest(topic="replies", offset=offset, max_wait_ms=1_000), timeout=10)
        offset = response.next_offset
        yield from (reply.value for stored in response.batches for reply in stored.batch.records if identity in reply.headers)


for name in sys.argv[2:]:
    print(f"a {name} costs {next(request('questions', name.encode())).decode()}")
