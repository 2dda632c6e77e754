"""Programs that interrupt the library at random moments. They need the cluster in QUIPU_SERVER."""

import subprocess
import sys
import textwrap
import unittest
import uuid
from unittest import mock

import quipu

# Raises `Interrupt` in the main thread a thousand times a second, but only inside the library.
INTERRUPTS = """
    import os, signal

    class Interrupt(BaseException):
        pass

    def interrupt(_, frame):
        while frame and not frame.f_code.co_filename.startswith(os.path.dirname(quipu.__file__)):
            frame = frame.f_back
        if frame:
            raise Interrupt

    def start_interrupts():
        signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)

    def stop_interrupts():
        signal.setitimer(signal.ITIMER_REAL, 0)

    sys.unraisablehook = lambda _: None
"""


class InterruptionTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client = quipu.connect()
        self.addCleanup(self.client.close)
        self.topic = f"test-{uuid.uuid4()}"
        self.client.create_topic(self.topic)

    def run_program(self, *parts: str) -> str:
        source = f"import quipu, sys\ntopic = {self.topic!r}\n" + "".join(
            map(textwrap.dedent, parts)
        )
        command = [sys.executable, "-c", source]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=120)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        return ended.stdout

    def test_an_interrupted_producer_stores_each_accepted_record_once_in_order(self) -> None:
        accepted = self.run_program(
            INTERRUPTS,
            """
            with quipu.connect() as client, client.producer(topic, buffer_bytes=200000) as producer:
                start_interrupts()
                for number in range(100_000):
                    try:
                        producer.send(str(number))
                        print(number)
                        if number % 1000 == 0:
                            producer.flush()
                    except Interrupt:
                        pass
                stop_interrupts()
            """,
        )
        stored = [int(record.value) for record in self.client.replay(self.topic)]
        self.assertEqual(stored, sorted(set(stored)))
        self.assertLessEqual(set(map(int, accepted.split())), set(stored))

    def test_an_interrupted_consumer_skips_no_record(self) -> None:
        with self.client.producer(self.topic) as producer:
            for _ in range(100_000):
                producer.send("cup")
        self.run_program(
            INTERRUPTS,
            """
            last = -1
            with quipu.connect() as client, client.consume(topic, group=topic) as consumer:
                while last < 99_999:
                    try:
                        for record in consumer:
                            assert record.offset - last in (0, 1), (last, record.offset)
                            last = record.offset
                            if last % 5_000 == 0:
                                start_interrupts()
                            if last == 99_999:
                                break
                    except Interrupt:
                        # Without a pause, no round trip of a slow machine would ever end.
                        signal.setitimer(signal.ITIMER_REAL, 0.002 + os.urandom(1)[0] / 20_000)
                stop_interrupts()
            """,
        )

    def test_a_forked_child_gets_an_error_or_a_client_of_its_own(self) -> None:
        printed = self.run_program("""
            import asyncio, os, quipu.aio

            def fork(run):
                if child := os.fork():
                    assert os.waitpid(child, 0)[1] == 0
                    return
                try:
                    run()
                    print("done", flush=True)
                except quipu.ClosedError as error:
                    print("refused" if "fork" in str(error) else error, flush=True)
                os._exit(0)

            async def send():
                async with quipu.aio.connect() as client:
                    await client.send(topic, "cup")

            asyncio.run(send())
            fork(lambda: asyncio.run(send()))
            with quipu.connect() as client, client.producer(topic) as producer:
                with client.consume(topic, group=topic) as consumer:
                    fork(lambda: producer.send("cup"))
                    fork(lambda: list(consumer))
                    fork(lambda: (consumer.close(), producer.close(), client.close()))
                    fork(lambda: asyncio.run(send()))
                    producer.send("pot").result()
            """)
        self.assertRegex(printed, r"^done\nrefused\nrefused\ndone\n(done|refused)\n$")

    def test_an_iterator_continues_after_an_exception_has_ended_its_wait(self) -> None:
        with self.client.consume(self.topic, group=self.topic) as consumer:
            records = iter(consumer)
            with mock.patch("quipu._runtime.Future.result", side_effect=TimeoutError):
                self.assertRaises(TimeoutError, next, records)
            self.client.send(self.topic, "cup")
            self.assertEqual(next(records).value, b"cup")
            consumer.stop()
            self.assertEqual(list(records), [])
