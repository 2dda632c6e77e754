"""Stores the orders of a topic in a database, each once. `python sink.py 127.0.0.1:7401 orders.db`, after orders.py.

The offset is in the same transaction as the rows. So after a crash, no order is missing or there twice.
"""
import sqlite3, sys
from orders import connect
from quipu.v1 import log_pb2_grpc
from quipu.v1.log_pb2 import LOG_BOUNDARY_EARLIEST, ConsumeAssign, ConsumeRequest, OffsetSpec, PartitionStart

database = sqlite3.connect(sys.argv[2])
database.execute("CREATE TABLE IF NOT EXISTS orders (customer TEXT, text TEXT)")
database.execute("CREATE TABLE IF NOT EXISTS offsets (partition INTEGER PRIMARY KEY, next INTEGER)")
starts = [PartitionStart(partition=partition, start=OffsetSpec(offset=offset))
          for partition, offset in database.execute("SELECT partition, next FROM offsets")]
start = None if starts else OffsetSpec(boundary=LOG_BOUNDARY_EARLIEST)
assign = ConsumeAssign(topic="orders", partitions=starts, start=start, plain_batches=True)
for response in log_pb2_grpc.LogServiceStub(connect(sys.argv[1])).Consume(iter([ConsumeRequest(assign=assign)])):
    positions = list(response.assigned.assignments) + [response.data] * len(response.data.batches[:1])
    records = [record for stored in response.data.batches for record in stored.batch.records]
    with database:
        database.executemany("INSERT INTO orders VALUES (?, ?)",
                             [(record.key.decode(), record.value.decode()) for record in records])
        database.executemany("INSERT OR REPLACE INTO offsets VALUES (?, ?)",
                             [(position.partition, position.next_offset) for position in positions])
