# orders.py
import os, pathlib, queue, signal, sys, threading, time, uuid
import grpc
from quipu.v1 import log_pb2, log_pb2_grpc, transaction_pb2, transaction_pb2_grpc

# With these pings, the client leaves a frozen node after 5 seconds.
PINGS = {"keepalive_time_ms": 3000, "keepalive_timeout_ms": 2000, "http2.ping_timeout_ms": 2000}
OPTIONS = {**PINGS, "min_reconnect_backoff_ms": 3000, "enable_http_proxy": 0}

def connect(address):
    options = [(f"grpc.{name}", value) for name, value in OPTIONS.items()]
    if "QUIPU_CA" not in os.environ:
        return grpc.insecure_channel(address, options)
    tls = grpc.ssl_channel_credentials(pathlib.Path(os.environ["QUIPU_CA"]).read_bytes())
    token = pathlib.Path(os.environ["QUIPU_TOKEN"]).read_text().strip()
    login = grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(token))
    return grpc.secure_channel(address, login, options)

channels = [connect(address) for address in sys.argv[1].split(",")]

def repeat(call):
    while True:
        try:
            return call(channels[0])
        except grpc.RpcError as error:
            if error.code().name not in ("UNAVAILABLE", "RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"):
                raise
            print("trying again:", error.details(), file=sys.stderr)
            channels.append(channels.pop(0))  # Continue with the next node.
            time.sleep(0.2)

def produce():
    stub, writer = transaction_pb2_grpc.TransactionServiceStub, str(uuid.uuid4())
    for number, line in enumerate(sys.stdin.buffer):
        key, value = line.strip().split(b":", 1)
        records = [{"topic": "orders", "batch": {"records": [{"key": key, "value": value}]}}]
        request = transaction_pb2.WriteRequest(records=records, writer=writer, number=number)
        repeat(lambda channel: stub(channel).Write(request, timeout=15))

def consume(channel, join, seconds, stop):
    requests = queue.SimpleQueue()
    requests.put(log_pb2.ConsumeRequest(join=join))
    for response in log_pb2_grpc.LogServiceStub(channel).Consume(iter(requests.get, None)):
        join.member_id, data = response.joined.member_id or join.member_id, response.data
        if stop.is_set():
            requests.put(log_pb2.ConsumeRequest(leave={}))
        elif response.HasField("data"):
            for record in data.records:
                time.sleep(seconds)  # The work.
                line = f"{join.client_id} {data.partition} {record.offset} {record.value.decode()}"
                print(line, flush=True)
            done = {"assignment_id": data.assignment_id, "next_offset": data.next_offset}
            requests.put(log_pb2.ConsumeRequest(commit={"offsets": [done]}))

if sys.argv[2] == "produce":
    produce()
else:
    join, stop = log_pb2.ConsumeJoin(group=sys.argv[3], client_id=sys.argv[4]), threading.Event()
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda *_: stop.set())
    repeat(lambda channel: consume(channel, join, float(sys.argv[5]), stop))
