"""The database of the task `store`: see conformance/sink.rs.

A frozen process would keep the lock of SQLite forever, so this server holds it instead, as
PostgreSQL would. It answers these lines on a Unix socket:

* `offset PARTITION` with the next offset of that partition.
* `store PARTITION OFFSET VALUE` with 1 if it has inserted the row, or 0 for any other offset than
  the next one.
* `count` with the number of rows, and the number of different rows.
* `hurry` ends the pause before each answer, which lets the records last during the faults.
"""

import socketserver
import sqlite3
import sys
import threading

database = sqlite3.connect(":memory:", check_same_thread=False)
database.execute("CREATE TABLE rows (part, pos, value)")
database.execute("CREATE TABLE offsets (part PRIMARY KEY, next)")
lock = threading.Lock()
hurry = threading.Event()


def answer(words: list[str]) -> object:
    match words:
        case ["offset", partition]:
            database.execute("INSERT OR IGNORE INTO offsets VALUES (?, 0)", [partition])
            found = database.execute("SELECT next FROM offsets WHERE part = ?", [partition])
            return found.fetchone()[0]
        case ["store", partition, offset, value]:
            advance = "UPDATE offsets SET next = next + 1 WHERE part = ? AND next = ?"
            if not database.execute(advance, [partition, int(offset)]).rowcount:
                return 0
            database.execute("INSERT INTO rows VALUES (?, ?, ?)", [partition, offset, value])
            return 1
        case ["hurry"]:
            hurry.set()
            return 1
        case _:
            count = "SELECT count(*), count(DISTINCT part || ' ' || pos) FROM rows"
            return " ".join(map(str, database.execute(count).fetchone()))


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        for line in self.rfile:
            hurry.wait(0.02)
            with lock, database:
                result = answer(line.decode().split())
            self.wfile.write(f"{result}\n".encode())


socketserver.ThreadingUnixStreamServer(sys.argv[1], Handler).serve_forever()
