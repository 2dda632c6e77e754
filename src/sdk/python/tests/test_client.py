"""Tests against the cluster in QUIPU_SERVER. `bash tests/run system sdk::` starts one."""

import asyncio
import gc
import hashlib
import json
import logging
import math
import os
import pickle
import socket
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import uuid
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain, islice, repeat
from pathlib import Path
from unittest import mock

import grpc

import quipu
import quipu.aio
from quipu._admin import group_request
from quipu._buffer import Buffer, Partition
from quipu._decode import Chunk
from quipu._log import log
from quipu._member import Member, Options
from quipu._records import hash_key
from quipu._worker import WorkerOptions
from quipu.v1.exchange_pb2 import ListExchangesRequest
from quipu.v1.group_pb2 import DeleteGroupRequest, FetchOffsetsRequest, ResetOffsetsRequest
from quipu.v1.log_pb2 import Assignment, ConsumeGap, ConsumeResponse, ProduceRequest
from quipu.v1.queue_pb2 import ExtendRequest, ListFailedRecordsRequest, ReceiveRequest
from quipu.v1.topic_pb2 import (
    AddPartitionsRequest,
    AlterTopicRequest,
    DeleteRecordsRequest,
    DeleteTopicRequest,
)
from quipu.v1.transaction_pb2 import WriteRequest
from quipu.v1.user_pb2 import AlterUserRequest, CreateUserRequest


def wait_until(is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not is_done():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.05)


def take(consumer: quipu.Consumer, count: int = 1) -> list[quipu.Record]:
    """Returns records of a consumer in a `with` block. The last one stays unprocessed."""
    return list(islice(consumer, count))


def chunk_of(count: int, size: int = 0) -> Chunk:
    chunk = Chunk("orders", 0, count)
    chunk.offsets, chunk.size = list(range(count)), size
    return chunk


class LogTest(unittest.TestCase):
    """Waits for the library's log thread before and after each check of its messages."""

    @contextmanager
    def assertLogs(self, *arguments):
        log.flush()
        with super().assertLogs(*arguments) as logs:
            yield logs
            log.flush()

    @contextmanager
    def assertNoLogs(self, *arguments):
        log.flush()
        with super().assertNoLogs(*arguments):
            yield
            log.flush()


class ClusterTest(LogTest):
    def setUp(self) -> None:
        self.client = quipu.connect()
        self.addCleanup(self.client.close)
        self.topic = self.new_topic()
        self.group = f"{self.topic}.group"

    def new_topic(self, partitions: int = 1, **config: str) -> str:
        name = f"test-{uuid.uuid4()}"
        settings = {key.replace("__", "."): value for key, value in config.items()}
        self.client.create_topic(name, partitions=partitions, config=settings)
        return name

    def fill(self, count: int) -> None:
        with self.client.producer(self.topic, compression="zstd") as producer:
            for number in range(count):
                producer.send(str(number))

    def values(self, topic: str) -> list[bytes]:
        return [record.value for record in self.client.replay(topic)]

    def committed(self) -> int:
        return self.client.call(FetchOffsetsRequest(group=self.group)).offsets[0].next_offset

    def in_background(self, run: Callable[[quipu.Client], object]) -> None:
        """Runs a loop with a client of its own, until the end of the test closes that client."""
        client = quipu.connect()
        thread = threading.Thread(target=run, args=[client])
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(client.close)


class ServiceTest(ClusterTest):
    def test_an_append_needs_the_position_after_the_last_record_of_its_key(self) -> None:
        topic = self.new_topic(3)
        for key in "alice", b"\xff", "alice", "bob":
            self.client.send(topic, "1", key=key)
        history = self.client.replay(topic, key="alice")
        next(history)
        append = partial(self.client.append, topic, ["-1", quipu.Record("-2", headers={"a": "b"})])
        with self.assertRaises(quipu.ConditionFailedError):
            append(key="alice", unchanged_since=history.position)
        self.assertEqual(len(list(history)), 1)
        with self.assertRaisesRegex(quipu.InvalidArgumentError, "alice"):
            append(key="bob", unchanged_since=history.position)
        saved = json.loads(json.dumps(pickle.loads(pickle.dumps(history.position))))
        stored = append(key="alice", unchanged_since=saved)
        new = self.client.replay(topic, key="alice", start=saved)
        self.assertEqual([(it.partition, it.offset) for it in new], stored)
        with self.assertRaisesRegex(quipu.InvalidArgumentError, "alice"):
            self.client.replay(topic, start=saved)

    def test_a_key_is_absent_until_it_has_a_record_and_after_its_tombstone(self) -> None:
        create = partial(self.client.append, self.topic, ["a", "b"], key="alice", if_absent=True)
        self.fill(3)
        self.assertEqual(create(message_id="first"), [(0, 3), (0, 4)])
        self.assertEqual(create(message_id="first"), [(0, 3), (0, 4)])
        self.assertRaises(quipu.ConditionFailedError, create)
        self.client.send(self.topic, None, key="alice")
        self.assertEqual(create(), [(0, 6), (0, 7)])

    def test_a_position_covers_added_partitions_but_no_other_history(self) -> None:
        self.fill(2)
        history = self.client.replay(self.topic)
        self.assertEqual([history.position.offsets for _ in history], [{0: 1}, {0: 2}])
        self.client.call(AddPartitionsRequest(name=self.topic, partition_count=2))
        self.client.send(self.topic, "new", partition=1)
        resume = partial(self.client.replay, self.topic, start=history.position)
        self.assertEqual([record.value for record in resume()], [b"new"])
        self.client.send(self.topic, "unread", partition=0)
        self.client.call(DeleteRecordsRequest(name=self.topic, before_offset=3))
        self.assertRaises(quipu.StalePositionError, resume)
        self.assertRaises(quipu.StalePositionError, self.client.replay, self.topic, start="")
        self.client.call(DeleteTopicRequest(name=self.topic))
        self.client.create_topic(self.topic)
        self.fill(3)
        self.assertRaisesRegex(quipu.StalePositionError, "deleted", resume)

    def test_a_reader_of_lost_records_has_a_position_that_the_node_refuses(self) -> None:
        cursor = self.client.replay(self.topic)._pages.cursor
        gap = ConsumeGap(is_skip=True, follows_lost_records=True)
        with self.assertLogs("quipu", "WARNING"):
            cursor._handle(ConsumeResponse(gap=gap))
        position = cursor._new_page(None).position(0)
        with self.assertRaisesRegex(quipu.StalePositionError, "were lost"):
            self.client.replay(self.topic, start=position)
        with self.assertRaisesRegex(quipu.StalePositionError, "were lost"):
            self.client.append(self.topic, ["-1"], key="alice", unchanged_since=position)

    def test_another_thread_cannot_take_a_position_ahead_of_the_state(self) -> None:
        self.fill(1)
        with (
            self.client.follow(self.topic, start="earliest") as events,
            ThreadPoolExecutor() as pool,
        ):
            next(events)
            self.assertRaises(quipu.ConflictError, pool.submit(lambda: events.position).result)

    def test_only_commit_commits_in_manual_mode(self) -> None:
        self.fill(5)
        with self.client.consume(self.topic, group=self.group, auto_commit=False) as consumer:
            records = take(consumer, 4)
            self.assertTrue(consumer.commit(pickle.loads(pickle.dumps(records[1]))))
        self.assertEqual(self.committed(), 2)
        with self.client.consume(self.topic, group=self.group, auto_commit=False) as consumer:
            take(consumer)
            with self.assertLogs("quipu", "WARNING"):
                self.assertFalse(consumer.commit(records[3]))
        self.assertEqual(self.committed(), 2)

    def test_an_offset_that_does_not_exist_names_its_partition(self) -> None:
        with self.assertRaisesRegex(quipu.NotFoundError, f"{self.topic}/0"):
            self.client.replay(self.topic, start=1)

    def test_retry_can_be_pickled(self) -> None:
        self.assertEqual(pickle.loads(pickle.dumps(quipu.Retry(3))).after, 3)

    def test_a_consumer_works_under_gevent_and_with_a_proxy_variable(self) -> None:
        self.fill(1)
        program = "import gevent.monkey; gevent.monkey.patch_all(); import quipu, sys; "
        program += "assert next(iter(quipu.connect().consume(sys.argv[1], group=sys.argv[1])))"
        variables = {**os.environ, "http_proxy": "http://127.0.0.1:1", "no_proxy": ""}
        command = [sys.executable, "-c", program, self.topic]
        subprocess.run(command, env=variables, check=True, timeout=60)


class ConnectionTest(ClusterTest):
    def test_a_cluster_that_is_down_gives_a_clear_error(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            address = f"127.0.0.1:{server.getsockname()[1]}"
        with self.assertRaisesRegex(quipu.UnavailableError, f"cannot connect to {address}"):
            quipu.connect(address, timeout=1)

    def test_a_wrong_token_is_refused(self) -> None:
        with self.assertRaises(quipu.PermissionDeniedError) as raised:
            quipu.connect(token=lambda: "quipu_wrong")
        self.assertEqual(raised.exception.reason, "INVALID_TOKEN")

    def test_a_function_for_tokens_may_fail_for_a_while(self) -> None:
        token = Path(os.environ["QUIPU_TOKEN"]).read_text()
        answers = chain([token], [OSError("the issuer is down")] * 3, repeat(token))
        quipu.connect(token=mock.Mock(side_effect=answers)).close()

    def test_a_user_who_may_not_create_accepts_an_existing_topic(self) -> None:
        token = f"quipu_{self.topic}_{uuid.uuid4().hex}"
        grant = {"permission": "PERMISSION_WRITE", "name": self.topic}
        digest = {"sha256": hashlib.sha256(token.encode()).digest()}
        self.client.call(CreateUserRequest(name=self.topic, grants=[grant], tokens=[digest]))
        with quipu.connect(token=token) as client:
            client.create_topic(self.topic, exist_ok=True)
            with self.assertRaises(quipu.PermissionDeniedError) as raised:
                client.create_topic("missing", exist_ok=True)
        self.assertEqual(raised.exception.reason, "PERMISSION_DENIED")

    def test_call_reaches_the_exchanges(self) -> None:
        self.client.call(ListExchangesRequest())

    def test_bad_input_is_named(self) -> None:
        client, topic = self.client, self.topic
        cases = [
            (quipu.InvalidArgumentError, "HOST:PORT", lambda: quipu.connect("http://log-1")),
            (quipu.InvalidArgumentError, "readable file", lambda: quipu.connect(token="secret")),
            (quipu.InvalidArgumentError, "invalid name", lambda: client.create_topic("a b")),
            (quipu.InvalidArgumentError, "position", lambda: client.replay(topic, start="first")),
            (quipu.AlreadyExistsError, topic, lambda: client.create_topic(topic)),
            (quipu.NotFoundError, "does not exist", lambda: client.producer("missing")),
            (quipu.NotFoundError, "does not exist", lambda: client.consume("missing", group="g")),
            (quipu.NotFoundError, "missing", lambda: client.work("missing", print)),
            (quipu.NotFoundError, "no partition 7", lambda: client.send(topic, "", partition=7)),
            (quipu.NotFoundError, "99", lambda: client.replay(topic, start=99)),
            (TypeError, "json.dumps", lambda: client.send(topic, {"cups": 2})),
            (TypeError, "a pair", lambda: client.send(topic, "", headers=["a"])),
            (TypeError, "a list", lambda: client.append(topic, "cup", key="a", if_absent=True)),
            (quipu.InvalidArgumentError, "either", lambda: client.append(topic, ["cup"], key="a")),
            (quipu.InvalidArgumentError, "delay", lambda: client.send(topic, "", delay=-5)),
            (ValueError, "None for no", lambda: client.work("q", print, processing_timeout=0)),
            (ValueError, "prefetch must be", lambda: client.work("q", print, prefetch=-1)),
            (TypeError, "quipu.aio", lambda: client.work("queue", asyncio.sleep)),
        ]
        for kind, text, call in cases:
            with self.subTest(text), self.assertRaisesRegex(kind, text):
                call()

    def test_an_existing_group_must_be_what_the_caller_expects(self) -> None:
        self.client.create_group(self.group, self.topic)
        self.client.create_group(self.group, [self.topic], exist_ok=True)
        with self.assertRaisesRegex(quipu.ConflictError, "consumer group"):
            self.client.create_queue(self.group, self.topic, exist_ok=True)


class RenewalTest(ClusterTest):
    def setUp(self) -> None:
        super().setUp()
        self.file = Path(self.enterContext(tempfile.TemporaryDirectory()), "token")
        self.client.call(
            CreateUserRequest(name=self.topic, grants=[{"permission": "PERMISSION_ADMIN"}])
        )
        self.renew()

    def renew(self) -> None:
        token = f"quipu_{self.topic}_{uuid.uuid4().hex}"
        digest = {"sha256": hashlib.sha256(token.encode()).digest()}
        altered = self.client.call(AlterUserRequest(name=self.topic, add_tokens=[digest]))
        [self.token_id] = [it.id for it in altered.user.tokens]
        self.file.write_text(token)

    def revoke(self) -> None:
        self.client.call(AlterUserRequest(name=self.topic, revoke_tokens=[self.token_id]))

    def test_all_loops_and_calls_continue_with_a_token_that_is_renewed_late(self) -> None:
        results, queue = self.new_topic(), f"{self.topic}.queue"
        self.client.create_queue(queue, self.topic)
        pool = self.enterContext(ThreadPoolExecutor(6))
        client = self.enterContext(quipu.connect(token=self.file))
        consumer = client.consume(self.topic, group=self.group)
        follower = client.follow(self.topic)
        producer = client.producer(self.topic)
        jobs = []
        worker = pool.submit(client.work, queue, jobs.append)
        readers = [pool.submit(take, source) for source in (consumer, follower)]

        def write() -> None:
            with client.transaction() as transaction:
                transaction.send(results, "pot")

        def wait_for_refusals(*names: str) -> None:
            def is_refused(name: str) -> bool:
                return any(it.startswith(f"DEBUG:quipu:{name}") for it in logs.output)

            wait_until(lambda: worker.done() or all(map(is_refused, names)))

        with self.assertLogs("quipu", "DEBUG") as logs:
            self.revoke()
            wait_for_refusals("group", "reading", "queue")
            delivery, written = producer.send("cup"), pool.submit(write)
            wait_for_refusals("sending", "Write")
            self.renew()
        self.assertEqual([it.result()[0].value for it in readers], [b"cup", b"cup"])
        written.result()
        wait_until(lambda: jobs or worker.done())
        self.assertEqual([job.value for job in jobs], [b"cup"])
        self.assertEqual((delivery.result(), self.values(results)), ((0, 0), [b"pot"]))

    def test_a_token_that_is_not_renewed_is_refused_in_the_end(self) -> None:
        for is_literal in False, True:
            with quipu.connect(token=self.file.read_text() if is_literal else self.file) as client:
                follower = client.follow(self.topic)
                client._session.connection.timeout = 3600 if is_literal else 0.1
                self.revoke()
                self.assertRaises(quipu.PermissionDeniedError, next, follower)
            self.renew()

    def test_the_files_for_tls_are_read_again_after_a_failure(self) -> None:
        ca = self.file.with_name("ca.crt")
        ca.write_bytes(Path(os.environ["QUIPU_CA"]).read_bytes())
        with ThreadPoolExecutor() as pool, quipu.connect(ca=ca, token=self.file) as client:
            record = pool.submit(next, client.follow(self.topic))
            ca.write_bytes(ca.read_bytes() * 2)
            create = mock.Mock(wraps=grpc.ssl_channel_credentials)
            with mock.patch("grpc.ssl_channel_credentials", create):
                self.revoke()
                self.renew()
                wait_until(lambda: create.called)
            self.assertEqual(create.call_args.args[0], ca.read_bytes())
            self.client.send(self.topic, "cup")
            self.assertEqual(record.result().value, b"cup")


class LogHandlerTest(ClusterTest):
    def test_a_log_handler_can_send_the_messages_of_the_library_to_quipu(self) -> None:
        logs = self.new_topic()
        program = f"""if True:
            import logging, quipu
            class Handler(logging.Handler):
                def emit(self, record):
                    client.send({logs!r}, self.format(record))
            with quipu.connect() as client:
                logging.basicConfig(level=logging.INFO, handlers=[Handler()])
                for record in client.consume({self.topic!r}, group={self.group!r}):
                    client.stop()
                logging.info("done")"""
        self.fill(1)
        subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
        self.assertIn(b"INFO:root:done", self.values(logs))

    def test_a_handler_that_fails_and_causes_its_message_again_is_called_once(self) -> None:
        def emit(record: logging.LogRecord) -> None:
            seen.append(record.getMessage())
            if len(seen) == 1:
                log.error("1 record for logs failed")
                raise quipu.PermissionDeniedError("the user may not write")

        seen = []
        with (
            mock.patch.object(logging.getLogger("quipu"), "handle", emit),
            mock.patch.object(logging.Handler, "handleError") as printed,
        ):
            for text in "1 record for logs failed", "next":
                log.error(text)
                log.flush()
        self.assertEqual((seen, printed.call_count), (["1 record for logs failed", "next"], 1))


class ProducerTest(ClusterTest):
    def test_a_record_comes_back_as_it_was_sent(self) -> None:
        when = datetime(2020, 1, 2, tzinfo=UTC)
        headers = [("a", b"1"), ("null", None), ("a", b"")]
        self.client.send(self.topic, "ä", key=b"", headers=headers, event_time=when)
        self.assertEqual(self.client.send(self.topic, None), (0, 1))
        for it in self.client.replay(self.topic):
            self.client.send(
                self.topic, it.value, key=it.key, headers=it.headers, event_time=it.event_time
            )
        found = [
            (it.key, it.value, list(it.headers.pairs), it.event_time)
            for it in self.client.replay(self.topic)
        ]
        self.assertEqual(found, [(b"", "ä".encode(), headers, when), (None, None, [], None)] * 2)

    def test_a_message_id_makes_a_second_send_harmless(self) -> None:
        for partition in None, 0:
            stored = self.client.send(self.topic, "cup", message_id="order-7", partition=partition)
            self.assertEqual(stored, (0, 0))

    def test_keys_are_placed_as_the_node_places_them(self) -> None:
        topic = self.new_topic(partitions=7)
        keys = [b"\xffkey-of-any-length"[:length] for length in range(18)]
        batch = {"records": [{"key": key} for key in keys]}
        positions = self.client.call(ProduceRequest(topic=topic, batch=batch)).positions
        self.assertEqual([hash_key(key) % 7 for key in keys], [at.partition for at in positions])

    @mock.patch("quipu._producer._REFRESH_AFTER", 3600)
    def test_no_key_is_misplaced_in_a_topic_that_is_created_again(self) -> None:
        def create_again() -> None:
            self.client.call(DeleteTopicRequest(name=self.topic))
            self.client.create_topic(self.topic, partitions=5)

        self.client.send(self.topic, "old", key="1")
        create_again()
        with self.assertRaisesRegex(quipu.NotFoundError, "another number of partitions"):
            self.client.send(self.topic, "refused", key="1")
        self.assertEqual(self.client.send(self.topic, "again", key="1").partition, 4)
        create_again()
        self.assertEqual(self.client.send(self.topic, "same", key="1"), (4, 0))

    def test_an_idle_producer_learns_of_new_partitions(self) -> None:
        self.client.send(self.topic, "before", key="1")
        self.client.call(AddPartitionsRequest(name=self.topic, partition_count=5))
        with mock.patch("quipu._producer._REFRESH_AFTER", 0):
            wait_until(lambda: self.client._session._shared_senders[self.topic]._layout.count == 5)
        self.assertEqual(self.client.send(self.topic, "after", key="1").partition, 4)

    def test_an_invalid_record_fails_alone_and_is_reported_once(self) -> None:
        topic = self.new_topic(max_record_bytes="1024")
        producer = self.client.producer(topic)
        with self.assertLogs("quipu", "ERROR"):
            for number in range(100):
                producer.send("x" * 2000 if number == 50 else str(number))
            with self.assertRaisesRegex(quipu.DeliveryError, "1 record for") as raised:
                producer.flush()
        [(record, error)] = raised.exception.failed
        self.assertEqual((record.value, type(error)), (b"x" * 2000, quipu.InvalidArgumentError))
        producer.close()
        self.assertEqual(self.values(topic), [b"%d" % n for n in range(100) if n != 50])
        self.assertRaises(quipu.ClosedError, producer.send, "late")

    def test_an_error_that_the_application_has_seen_is_not_raised_again(self) -> None:
        with self.assertLogs("quipu"), self.client.producer(self.topic) as producer:
            self.assertRaises(quipu.InvalidArgumentError, producer.send(b"x" * (2 << 20)).result)

    def test_the_calls_for_one_partition_grow_with_and_without_compression(self) -> None:
        for compression in None, "zstd":
            with quipu.connect() as client:
                connection = client._session.connection
                with (
                    mock.patch.object(connection, "attempt", wraps=connection.attempt) as attempt,
                    client.producer(self.topic, compression=compression) as producer,
                ):
                    for _ in range(16_000):
                        producer.send(os.urandom(100) * 10)
            calls = sum(isinstance(it.args[0], ProduceRequest) for it in attempt.call_args_list)
            # Calls of 32 KiB would be about 500.
            self.assertLess(calls, 250, compression)

    def test_a_full_buffer_makes_send_wait(self) -> None:
        with self.client.producer(self.topic, buffer_bytes=1) as producer:
            first = producer.send("first")
            producer.send("second")
            self.assertTrue(first.done())

    def test_a_batch_whose_response_is_lost_is_stored_once(self) -> None:
        connection = self.client._session.connection
        attempt, lost = connection.attempt, []

        def lose_first_response(request, timeout):
            response = attempt(request, timeout)
            if isinstance(request, ProduceRequest) and not lost:
                lost.append(response)
                raise quipu.OutcomeUnknownError("the connection broke")
            return response

        with mock.patch.object(connection, "attempt", lose_first_response):
            self.assertEqual(self.client.send(self.topic, "once"), (0, 0))
        self.assertEqual((len(lost), self.values(self.topic)), (1, [b"once"]))

    def send_while_the_limit_falls(self, is_stored: bool) -> quipu.Producer:
        """Sends a batch whose first attempt gets no response, and checks that it is stored once."""
        topic = self.new_topic()
        producer = self.client.producer(topic)
        connection = self.client._session.connection
        attempt, lost = connection.attempt, []

        def lower_limit(request, timeout):
            if isinstance(request, ProduceRequest) and not lost:
                lost.append(request)
                if is_stored:
                    self.client.call(request)
                self.client.call(AlterTopicRequest(name=topic, set={"max.message.bytes": "2000"}))
                raise quipu.OutcomeUnknownError("the connection broke")
            return attempt(request, timeout)

        values = [b"a" * 1500, b"b" * 1500]
        with mock.patch.object(connection, "attempt", lower_limit):
            # Sending begins only when the batch has both records.
            with mock.patch.object(producer._sender, "_dispatch"):
                for value in values:
                    producer.send(value)
            producer.flush()
        producer.send("next").result()
        self.assertEqual(self.values(topic), [*values, b"next"])
        return producer

    def test_a_repeated_batch_is_split_only_if_it_is_not_stored(self) -> None:
        self.send_while_the_limit_falls(is_stored=False).close()
        self.send_while_the_limit_falls(is_stored=True).close()

    def test_a_refused_repetition_leaves_the_outcome_unknown(self) -> None:
        errors = [quipu.OutcomeUnknownError("no response"), quipu.PermissionDeniedError("revoked")]
        producer = self.client.producer(self.topic)
        refusing = mock.patch.object(self.client._session.connection, "attempt", side_effect=errors)
        with self.assertLogs("quipu"), refusing:
            self.assertRaisesRegex(quipu.OutcomeUnknownError, "revoked", producer.send("").result)

    def test_a_later_failure_does_not_hide_an_unknown_outcome(self) -> None:
        producer = self.client.producer(self.topic)
        errors = quipu.UnavailableError("down"), quipu.OutcomeUnknownError("no response")
        failing = mock.patch("quipu._lane.Lane._store", side_effect=[*errors, errors[0]])
        with self.assertLogs("quipu"), failing:
            for _ in range(3):
                wait_until(producer.send("cup").done)
        self.assertRaisesRegex(quipu.DeliveryError, "3 records .* no response", producer.close)

    def test_flush_and_close_report_what_misses_their_timeouts(self) -> None:
        producer = self.client.producer(self.topic)
        connection = self.client._session.connection
        down = mock.patch.object(connection, "attempt", side_effect=quipu.UnavailableError("down"))
        with self.assertLogs("quipu"), down:
            producer.send("in flight")
            with self.assertRaises(quipu.DeliveryError) as raised:
                producer.flush(0.1)
            self.assertEqual((raised.exception.pending_count, raised.exception.failed), (1, []))
            producer.send("waiting")
            with self.assertRaises(quipu.DeliveryError) as raised:
                producer.close(0.1)
        self.assertEqual(
            [(record.value, type(error)) for record, error in raised.exception.failed],
            [(b"in flight", quipu.OutcomeUnknownError), (b"waiting", quipu.UnavailableError)],
        )

    @mock.patch("quipu._runtime.STOP_TIMEOUT", 0.1)
    def test_a_stop_ends_the_waits_of_a_producer_during_an_outage(self) -> None:
        producer = self.client.producer(self.topic, buffer_bytes=1)
        connection = self.client._session.connection
        down = mock.patch.object(connection, "attempt", side_effect=quipu.UnavailableError("down"))
        with self.assertLogs("quipu"), down:
            producer.send("cup")
            threading.Timer(0.1, self.client.stop).start()
            self.assertRaisesRegex(quipu.UnavailableError, "stopped", producer.send, "pot")
            self.assertRaisesRegex(quipu.DeliveryError, "was closed", producer.close)

    @mock.patch("quipu._runtime.STOP_TIMEOUT", 0.1)
    def test_a_stop_ends_a_consumer_that_starts_during_an_outage(self) -> None:
        connection = self.client._session.connection
        with mock.patch.object(connection, "attempt", side_effect=quipu.UnavailableError("down")):
            threading.Timer(0.1, self.client.stop).start()
            self.assertEqual(list(self.client.consume(self.topic, group=self.group)), [])

    def test_a_callback_can_wait_for_its_producer(self) -> None:
        done = []
        with self.client.producer(self.topic) as producer:
            producer.send("cup").add_done_callback(lambda _: done.append(producer.flush()))
        self.assertEqual(done, [None])

    def test_a_producer_continues_after_it_has_given_up_a_batch(self) -> None:
        producer = self.client.producer(self.topic, delivery_timeout=5)
        connection = self.client._session.connection
        attempt, late = connection.attempt, []

        def hold_back(request, timeout):
            late.append(request)
            raise quipu.OutcomeUnknownError("the node is frozen")

        with self.assertLogs("quipu"), mock.patch.object(connection, "attempt", hold_back):
            self.assertRaises(quipu.OutcomeUnknownError, producer.send("given up").result)
        producer.send("next").result()
        self.assertRaises(quipu.ConflictError, attempt, late[0])
        self.assertEqual(self.values(self.topic), [b"next"])

    def test_each_record_gets_the_whole_delivery_timeout(self) -> None:
        producer = self.client.producer(self.topic, delivery_timeout=3)
        connection = self.client._session.connection
        down = mock.patch.object(connection, "attempt", side_effect=quipu.UnavailableError("down"))
        with self.assertLogs("quipu"), down:
            for _ in range(4):
                time.sleep(0.6)
                sent_at, last = time.monotonic(), producer.send("waits")
            self.assertRaisesRegex(quipu.UnavailableError, "3 s", last.result)
            self.assertGreater(time.monotonic() - sent_at, 2)
            self.assertRaises(quipu.DeliveryError, producer.close)

    def test_a_program_that_forgets_to_close_loses_no_record(self) -> None:
        program = f"import quipu\np = quipu.connect().producer({self.topic!r})\n"
        program += "for n in range(20000): p.send(b'x' * 200)"
        subprocess.run([sys.executable, "-c", program], check=True)
        self.assertEqual(len(self.values(self.topic)), 20_000)


class ConsumerTest(ClusterTest):
    def test_only_processed_records_are_committed(self) -> None:
        self.fill(10)
        with self.assertRaises(ZeroDivisionError):
            for record in self.client.consume(self.topic, group=self.group):
                1 / (record.offset - 4)
        self.assertEqual(self.committed(), 4)
        consumer = self.client.consume(self.topic, group=self.group)
        for record in consumer:
            if record.offset == 6:
                consumer.stop()
        self.assertEqual(self.committed(), 7)
        self.assertRaises(quipu.ClosedError, take, consumer)

    def test_a_batch_is_committed_as_a_whole(self) -> None:
        self.fill(1000)
        for records in self.client.consume(self.topic, group=self.group).batches(10):
            if len(records) == 10:
                break
        self.assertEqual(self.committed(), records[0].offset)

    def test_a_second_loop_over_batches_does_not_commit_the_failed_one(self) -> None:
        self.fill(30)
        batches = self.client.consume(self.topic, group=self.group).batches(10)
        for expected in ConnectionError, quipu.ClosedError:
            with self.assertRaises(expected):
                for _ in batches:
                    raise ConnectionError
        self.assertEqual(self.committed(), 0)

    def test_the_next_loop_in_a_block_receives_the_unprocessed_record_again(self) -> None:
        self.fill(3)
        with self.client.consume(self.topic, group=self.group) as consumer:
            replaced = iter(consumer)
            self.assertEqual([next(replaced).offset for _ in range(2)], [0, 1])
            self.assertEqual(take(consumer)[0].offset, 1)
            self.assertRaises(quipu.ConflictError, next, replaced)
        self.assertEqual(self.committed(), 1)

    def test_a_commit_does_not_cover_the_rest_of_a_batch_that_failed_earlier(self) -> None:
        self.fill(10)
        with self.client.consume(self.topic, group=self.group, auto_commit=False) as consumer:
            self.assertEqual(len(next(iter(consumer.batches(10, max_wait=60)))), 10)
            self.assertEqual([record.offset for record in take(consumer, 3)], [0, 1, 2])
            self.assertTrue(consumer.commit())
        self.assertEqual(self.committed(), 3)

    def test_a_new_loop_begins_at_the_last_manual_commit(self) -> None:
        self.fill(10)
        lost: list[object] = []
        with self.client.consume(
            self.topic, group=self.group, auto_commit=False, on_lost=lost.append
        ) as consumer:
            self.assertTrue(consumer.commit(take(consumer, 6)[1]))
            for _ in range(3):
                self.assertEqual([record.offset for record in take(consumer, 8)], [*range(2, 10)])
        self.assertEqual((self.committed(), lost), (2, []))

    def test_an_abandoned_consumer_leaves_its_group(self) -> None:
        self.fill(1)
        self.client.consume(self.topic, group=self.group)
        self.assertEqual(len(take(self.client.consume(self.topic, group=self.group))), 1)

    def test_a_stopped_client_refuses_later_loops(self) -> None:
        self.client.stop()
        for start in (
            partial(self.client.consume, self.topic, group=self.group),
            partial(self.client.follow, self.topic),
            partial(self.client.work, self.group, print),
            partial(self.client.transform, self.topic, print, group=self.group),
        ):
            self.assertRaisesRegex(quipu.ClosedError, "stopped", start)

    def test_an_idle_loop_commits_and_receives_an_empty_batch(self) -> None:
        self.fill(3)
        count = 0
        for batch in self.client.consume(self.topic, group=self.group).batches(idle_timeout=0.1):
            count += len(batch)
            if not batch and self.committed() == 3:
                break
        self.assertEqual(count, 3)

    def test_a_member_commits_at_most_every_100_ms(self) -> None:
        began, times = time.monotonic(), []
        with self.client.consume(self.topic, group=self.group) as consumer:
            send = consumer._member._send

            def note(request):
                times.extend([time.monotonic()] * request.HasField("commit"))
                send(request)

            consumer._member._send = note
            self.client.send(self.topic, "first")
            for _ in islice(consumer, 50):
                self.client.send(self.topic, "next")
            self.assertLessEqual(len(times), 1 + (time.monotonic() - began) / 0.1)

    def test_a_member_chooses_its_offset_and_learns_of_a_lost_partition(self) -> None:
        self.fill(5)
        seen = []
        consumer = self.client.consume(
            self.topic,
            group=self.group,
            on_assign=lambda assigned: seen.append("assigned") or dict.fromkeys(assigned, 4),
            on_revoke=lambda _: seen.append("revoked"),
            on_lost=lambda _: seen.append("lost"),
        )
        for record in consumer:
            seen.append(record.offset)
            if len(seen) > 2:
                consumer.stop()
            else:
                self.client.call(ResetOffsetsRequest(group=self.group, target={"offset": 0}))
        self.assertEqual(seen, ["assigned", 4, "lost", "assigned", 4, "revoked"])

    def test_a_chosen_offset_must_exist(self) -> None:
        for offsets, error in ({0: 4}, TypeError), ({(self.topic, 0): 4}, quipu.QuipuError):
            with self.assertRaises(error):
                choose = mock.Mock(return_value=offsets)
                take(self.client.consume(self.topic, group=self.group, on_assign=choose))
        self.assertEqual(self.committed(), 0)

    def test_a_consumer_follows_a_reset_and_reports_a_gap(self) -> None:
        self.fill(10)
        gaps, offsets = [], []
        for record in self.client.consume(self.topic, group=self.group):
            offsets.append(record.offset)
            if len(offsets) > 10:
                break
            if record.offset == 9:
                self.client.call(ResetOffsetsRequest(group=self.group, target={"offset": 2}))
        self.assertEqual(offsets, [*range(10), 2])
        self.client.call(DeleteRecordsRequest(name=self.topic, before_offset=8))
        with self.client.consume(self.topic, group=self.group, on_gap=gaps.append) as consumer:
            self.assertEqual(take(consumer)[0].offset, 8)
        self.assertEqual(gaps, [quipu.Gap(self.topic, 0, 2, 8)])

    def test_a_member_that_hangs_leaves_its_partition_to_another_one(self) -> None:
        hanging = self.client.consume(self.topic, group=self.group, processing_timeout=1)
        with self.assertLogs("quipu", "WARNING") as logs, hanging:
            self.fill(1)
            wait_until(lambda: logs.output)
            with self.client.consume(self.topic, group=self.group) as other:
                self.assertEqual(take(other)[0].offset, 0)
        self.assertEqual(sum("processing_timeout" in line for line in logs.output), 1)

    def test_a_member_that_hangs_in_on_assign_leaves_its_partition_to_another_one(self) -> None:
        def hang(_: object) -> None:
            wait_until(lambda: logs.output)
            with self.client.consume(self.topic, group=self.group) as other:
                self.assertEqual(take(other)[0].offset, 0)
            hanging.stop()

        self.fill(1)
        hanging = self.client.consume(
            self.topic, group=self.group, processing_timeout=1, on_assign=hang
        )
        with self.assertLogs("quipu", "WARNING") as logs, hanging:
            self.assertEqual(list(hanging), [])

    def test_a_commit_of_a_member_that_hangs_fails_without_joining_again(self) -> None:
        self.fill(1)
        hanging = self.client.consume(
            self.topic, group=self.group, auto_commit=False, processing_timeout=1
        )
        with self.assertLogs("quipu", "WARNING") as logs, hanging:
            [record] = take(hanging)
            wait_until(lambda: hanging._member._is_hanging)
            self.assertFalse(hanging.commit(record))
            wait_until(lambda: any("has moved" in line for line in logs.output))
            self.assertIsNone(hanging._member._stream)
            self.assertEqual(take(hanging)[0].offset, 0)

    def test_a_partition_that_runs_empty_does_not_cost_the_next_one_its_turn(self) -> None:
        buffer = Buffer()
        partitions = [Partition(Assignment()) for _ in range(3)]
        for partition in partitions:
            buffer.add(partition, chunk_of(1))
        buffer.remove(partitions[0], partitions[0].chunks[0], 1)
        self.assertEqual(list(buffer.ready), partitions[1:])

    def test_a_backlog_pauses_only_its_topic_and_resumes_with_the_unserved_partitions(self) -> None:
        group = group_request(self.group, ["backlog", "quiet"], "earliest")
        member = Member(mock.Mock(clock=time.monotonic), mock.Mock(), group, Options("auto"))
        sent = []
        member._stream = mock.Mock(send=sent.append)
        for number, topic in enumerate(["backlog"] * 100 + ["quiet"]):
            member._assign(Assignment(assignment_id=number, topic=topic))
        for number in range(17):
            member._buffer.add(member._assigned[number], chunk_of(1, size=1 << 20))
        member._grant_credit(1)
        self.assertEqual(sent[0].pause.assignment_ids, list(range(100)))
        sent.clear()
        member._buffer.truncate(member._assigned[0])
        member._grant_credit(1)
        self.assertEqual(sent[0].resume.assignment_ids, [*range(17, 100), *range(17)])

    def test_a_replay_has_a_start_and_an_end(self) -> None:
        self.fill(5)
        time.sleep(0.01)
        middle = datetime.now(UTC)
        self.fill(5)

        def offsets(**bounds):
            return [record.offset for record in self.client.replay(self.topic, **bounds)]

        self.assertEqual(offsets(start=3, end=6), [3, 4, 5])
        self.assertEqual(offsets(start=middle), [5, 6, 7, 8, 9])
        self.assertEqual(offsets(start=timedelta(hours=1), end=middle), [0, 1, 2, 3, 4])
        self.assertEqual(offsets(start=quipu.Position.from_offsets({0: 9})), [9])
        self.assertEqual(offsets(start="latest"), [])

    def test_the_latest_record_of_a_key_has_the_position_for_an_append(self) -> None:
        topic = self.new_topic(partitions=3)
        record, position = self.client.latest(topic, "alice", in_key_partition=True)
        self.assertIsNone(record)
        cup = quipu.Record("cup", headers={"a": "b"})
        self.client.append(topic, [cup], key="alice", unchanged_since=position)
        history = self.client.replay(topic, key="alice", in_key_partition=True)
        self.assertEqual(list(history), [self.client.latest(topic, "alice").record])
        self.assertEqual(history.position.offsets, {0: 1})
        self.client.send(topic, None, key="alice")
        self.assertIsNone(self.client.latest(topic, "alice").record)

    def test_a_time_can_name_its_clock_and_a_plain_one_warns(self) -> None:
        hour = timedelta(hours=1)
        for age in 9, 5, 1:
            self.client.send(self.topic, str(age), event_time=datetime.now(UTC) - age * hour)

        def ages(**bounds):
            return [int(record.value) for record in self.client.replay(self.topic, **bounds)]

        start, end = quipu.EventTime(6 * hour), quipu.EventTime(datetime.now(UTC) - 2 * hour)
        with self.assertNoLogs("quipu"):
            self.assertEqual(ages(start=start, end=end), [5])
            self.assertEqual(ages(start=quipu.AppendTime(6 * hour)), [9, 5, 1])
        with self.assertLogs("quipu") as logs:
            self.assertEqual(ages(start=6 * hour), [9, 5, 1])
        self.assertIn("name the clock", logs.output[0])
        with self.assertRaisesRegex(quipu.QuipuError, "name the clock"):
            self.client.create_group(self.group, self.topic, start=6 * hour)
        with self.client.consume(self.topic, group=self.group, start=start) as consumer:
            self.assertEqual(take(consumer)[0].value, b"5")

    def test_batches_of_a_key_catch_up_after_records_of_other_keys(self) -> None:
        topic = self.new_topic(partitions=3)
        for key in "alice", "erin", "noah":
            self.client.send(topic, key, key=key)
        reader = self.client.replay(topic, key="alice")
        *earlier, last = batches = list(reader.batches())
        self.assertEqual([it.value for batch in batches for it in batch.records], [b"alice"])
        self.assertFalse(any(batch.is_caught_up for batch in earlier))
        self.assertEqual((last.is_caught_up, last.position), (True, reader.position))

    def test_batches_of_a_follower_continue_its_records_and_a_broken_stream(self) -> None:
        with self.client.follow(self.topic) as reader:
            self.assertEqual(next(reader.batches()), quipu.Batch([], reader.position, True))
            self.client.append(self.topic, ["a", "b"], key="alice", if_absent=True)
            self.assertEqual(next(reader).value, b"a")
            batches = reader.batches()
            batch = next(batches)
            self.assertEqual([record.value for record in batch.records], [b"b"])
            self.assertTrue(batch.is_caught_up)
            stream = reader._pages.cursor._stream
            stream._silence = quipu.UnavailableError("the stream has broken")
            stream._call.cancel()
            self.client.send(self.topic, "c")
            batch = next(batches)
            self.assertEqual((batch.position.offsets, batch.is_caught_up), ({0: 3}, True))

    def test_a_replay_does_not_resume_a_finished_partition(self) -> None:
        self.fill(1)
        records = self.client.replay(self.topic)
        cursor = records._pages.cursor
        cursor.read()
        self.fill(1)
        self.client.call(DeleteRecordsRequest(name=self.topic, before_offset=2))
        cursor._responses = None  # The stream has broken.
        self.assertIsNone(cursor.read())

    def test_a_closed_replay_does_not_look_complete(self) -> None:
        self.fill(3)
        with self.client.replay(self.topic) as records:
            next(records)
        self.assertRaises(quipu.ClosedError, list, records)

    def test_a_follower_reads_partitions_that_are_added(self) -> None:
        self.fill(3)
        with self.client.follow(self.topic) as records:
            self.client.call(AddPartitionsRequest(name=self.topic, partition_count=2))
            self.client.send(self.topic, "new", partition=1)
            self.assertEqual([record.value for record in islice(records, 1)], [b"new"])


class WorkerTest(ClusterTest):
    def setUp(self) -> None:
        super().setUp()
        self.client.create_queue(self.group, self.topic)

    def test_the_outcome_of_a_handler_decides_what_happens_to_a_job(self) -> None:
        seen = []

        def handle(job: quipu.Job) -> None:
            is_first = job.value not in seen
            seen.append(job.value)
            if job.value == b"bad":
                raise quipu.Reject("no such product")
            if job.value == b"flaky" and is_first:
                raise ConnectionError("the bank does not answer")
            if job.value == b"early" and is_first:
                raise quipu.Retry(after=0.1)
            if job.value == b"slow":
                time.sleep(7)

        for value in "bad", "flaky", "early", "slow":
            self.client.send(self.topic, value)
        with self.assertLogs("quipu"):
            self.in_background(lambda it: it.work(self.group, handle, concurrency=3, lease=5))
            request = FetchOffsetsRequest(group=self.group)
            wait_until(lambda: len(seen) >= 6 and self.client.call(request).offsets[0].lag == 0)
        self.assertEqual(sorted(seen), [b"bad", b"early", b"early", b"flaky", b"flaky", b"slow"])
        failed = self.client.call(ListFailedRecordsRequest(filter={"group": self.group})).records
        self.assertEqual([record.error for record in failed], ["no such product"])

    def test_a_job_whose_handler_gives_up_after_the_lease_is_redelivered(self) -> None:
        def handle(job: quipu.Job) -> None:
            job.is_lost = job.attempt == 1
            attempts.append(job.attempt)

        attempts: list[int] = []
        self.client.send(self.topic, "long")
        self.in_background(lambda it: it.work(self.group, handle))
        request = FetchOffsetsRequest(group=self.group)
        wait_until(lambda: attempts and self.client.call(request).offsets[0].lag == 0)
        self.assertEqual(attempts, [1, 2])

    def test_a_job_that_is_sent_again_with_its_headers_gets_the_new_delay(self) -> None:
        self.client.send(self.topic, "in an hour", headers={"deliver-at-ms": "1"}, delay=3600)
        self.client.send(self.topic, "now")
        received = self.client.call(ReceiveRequest(group=self.group)).deliveries
        self.assertEqual([it.record.value for it in received], [b"now"])

    def test_ctrl_c_lets_the_running_job_finish(self) -> None:
        program = f"""if True:
            import os, signal, time, quipu
            def handle(job):
                os.kill(os.getpid(), signal.SIGINT)
                time.sleep(0.5)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            with quipu.connect() as client:
                client.work({self.group!r}, handle)"""
        self.fill(2)
        ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
        self.assertIn("KeyboardInterrupt", ended.stderr)
        offset = self.client.call(FetchOffsetsRequest(group=self.group)).offsets[0]
        self.assertEqual((offset.lag, offset.leased), (1, 0))

    def test_a_signal_stops_all_clients_but_ends_a_forked_child(self) -> None:
        program = f"""if True:
            import os, signal, time, quipu
            with quipu.connect() as first, quipu.connect() as second:
                first.stop_on_signals()
                second.stop_on_signals()
                if not (child := os.fork()):
                    time.sleep(20)
                    os._exit(0)
                os.kill(child, signal.SIGTERM)
                print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
                first.work({self.group!r}, lambda _: os.kill(os.getpid(), signal.SIGTERM))"""
        self.fill(1)
        printed = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
        self.assertEqual(printed, "-15\n")

    def test_a_job_that_a_transaction_has_finished_is_not_reported_as_lost(self) -> None:
        def handle(job: quipu.Job) -> None:
            # An extension that overlaps the transaction has this effect.
            job.is_lost = True
            with self.client.transaction() as transaction:
                transaction.ack(job)
            self.client.stop()

        self.fill(1)
        with self.assertNoLogs("quipu", "WARNING"):
            self.client.work(self.group, handle)

    @mock.patch.object(WorkerOptions, "limit", 0.1)
    @mock.patch("quipu._worker._CLEANUP_TIMEOUT", 0)
    def test_a_hung_handler_holds_up_neither_its_job_nor_the_next_one_nor_a_stop(self) -> None:
        def handle(job: quipu.Job) -> None:
            if job.offset == 1:
                self.client.stop()
                return
            seen.extend([release.wait(60), job.is_lost])
            try:
                with self.client.transaction() as transaction:
                    transaction.ack(job)
            except quipu.ConflictError:
                seen.append("refused")

        release, seen = threading.Event(), []
        self.group += ".once"
        self.client.create_queue(self.group, self.topic, max_attempts=1)
        self.fill(2)
        with self.assertLogs("quipu", "WARNING") as logs:
            self.client.work(self.group, handle)
            self.assertEqual(seen, [])
            release.set()
            wait_until(lambda: any("/0/0 has returned after" in line for line in logs.output))
        self.assertEqual(seen, [True, True, "refused"])
        failed = self.client.call(ListFailedRecordsRequest(filter={"group": self.group})).records
        error = "TimeoutError: the handler has exceeded processing_timeout (0.1 s)"
        self.assertEqual((failed[0].offset, failed[0].error), (0, error))

    def test_the_processing_timeout_shortens_no_lease_and_can_be_turned_off(self) -> None:
        def handle(job: quipu.Job) -> None:
            [slot] = self.client._session._workers()[0]._slots.values()
            for lease_ms in 1000, 7_200_000:
                self.client.call(ExtendRequest(receipts=[job.receipt], lease_ms=lease_ms))
                minutes.append(round((slot.overdue_at - slot.started_at) / 600) * 10)
            self.client.stop()

        minutes = []
        self.fill(1)
        self.client.work(self.group, handle)
        self.assertEqual(minutes, [30, 120])
        limits = [WorkerOptions("jobs", 1, 60, timeout).limit for timeout in (5, 90, None)]
        self.assertEqual(limits, [60, 90, math.inf])
        self.assertEqual(WorkerOptions("jobs", 1, None, 5).limit, 5)

    def test_a_worker_runs_after_the_end_of_the_main_thread(self) -> None:
        results = self.new_topic()
        program = f"""if True:
            import threading, quipu
            client = quipu.connect()
            def handle(job):
                client.send({results!r}, job.value)
                client.close()
            threading.Thread(target=client.work, args=[{self.group!r}, handle]).start()"""
        self.fill(2)
        subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
        self.assertEqual(self.values(results), [b"0"])

    def test_an_exit_in_a_handler_ends_the_worker(self) -> None:
        self.fill(1)
        with self.assertLogs("quipu"), self.assertRaises(SystemExit):
            self.client.work(self.group, lambda _: sys.exit(3))

    def test_a_request_gets_its_own_reply(self) -> None:
        replies = self.new_topic(partitions=3)
        with self.assertRaises(quipu.NoReplyError):
            self.client.request(self.topic, "early", reply_topic=replies, timeout=0.1)
        self.in_background(lambda it: it.work(self.group, lambda job: it.reply(job, job.value * 2)))
        self.assertEqual(self.client.request(self.topic, "a", reply_topic=replies).value, b"aa")


class TransactionTest(ClusterTest):
    def test_a_repetition_that_has_become_invalid_leaves_the_outcome_unknown(self) -> None:
        for refusal in quipu.NotFoundError("deleted"), quipu.InvalidArgumentError("too large"):
            errors = [quipu.OutcomeUnknownError("no response"), refusal]
            with (
                mock.patch.object(self.client._session.connection, "attempt", side_effect=errors),
                self.assertRaises(quipu.OutcomeUnknownError),
                self.client.transaction() as transaction,
            ):
                transaction.send(self.topic, "cup")

    def test_a_block_that_fails_stores_nothing(self) -> None:
        with self.assertRaises(KeyError), self.client.transaction() as transaction:
            transaction.send(self.topic, "lost")
            raise KeyError
        with self.assertRaises(quipu.NotFoundError), self.client.transaction() as transaction:
            transaction.send(self.topic, "lost")
            transaction.send("missing", "lost")
        self.assertEqual(self.values(self.topic), [])

    def test_a_number_is_stored_once(self) -> None:
        for is_repeated in False, True:
            with self.client.transaction(writer=self.topic, number=1) as transaction:
                transaction.send(self.topic, "row")
            self.assertEqual(transaction.is_repeated, is_repeated)
        self.assertEqual(self.values(self.topic), [b"row"])

    def test_a_number_needs_the_name_of_a_writer(self) -> None:
        self.assertRaises(quipu.InvalidArgumentError, self.client.transaction, writer="", number=1)

    def test_a_key_keeps_its_order_if_only_some_records_name_the_partition(self) -> None:
        with self.client.transaction() as transaction:
            for number, partition in enumerate([None, 0, None, 0]):
                transaction.send(self.topic, str(number), key="alice", partition=partition)
        self.assertEqual(self.values(self.topic), [b"0", b"1", b"2", b"3"])

    def test_a_transform_waits_out_an_outage_and_finishes_its_last_transaction(self) -> None:
        self.fill(600)
        results = self.new_topic()
        connection = self.client._session.connection
        call, outages = connection.call, [quipu.OutcomeUnknownError("the cluster is down")] * 2

        def fail_first_writes(request, **options):
            response = call(request, **options)
            if isinstance(request, WriteRequest) and outages:
                raise outages.pop()
            return response

        def copy(record: quipu.Record, transaction: quipu.Transaction) -> None:
            transaction.send(results, record.value)
            if record.offset == 599:
                self.client.stop()

        with mock.patch.object(connection, "call", fail_first_writes):
            self.client.transform(self.topic, copy, group=self.group)
        self.assertEqual(self.values(results), [b"%d" % number for number in range(600)])

    def test_a_stopped_transform_commits_its_current_record_and_no_later_one(self) -> None:
        with self.client.transaction() as transaction:
            for number in range(5):
                transaction.send(self.topic, str(number))

        def handle(record: quipu.Record, _: quipu.Transaction) -> None:
            if record.offset == 2:
                self.client.stop()

        self.client.transform(self.topic, handle, group=self.group)
        self.assertEqual(self.committed(), 3)

    def test_a_transform_does_not_continue_in_a_group_that_was_created_again(self) -> None:
        self.fill(1)
        results = self.new_topic()

        def replace_group(record: quipu.Record, transaction: quipu.Transaction) -> None:
            (member,) = self.client._session._loops
            former_id = member._join.member_id

            def join_later() -> None:
                member._join_at = time.monotonic() + 0.05

            with mock.patch.object(member, "_open_stream", join_later):
                member._stream.cancel()
                self.client.call(DeleteGroupRequest(group=self.group, force=True))
                self.client.create_group(self.group, self.topic)
            wait_until(lambda: member._error or member._join.member_id != former_id)
            transaction.send(results, record.value)
            self.client.stop()

        with self.assertRaisesRegex(quipu.NotFoundError, "created again"):
            self.client.transform(self.topic, replace_group, group=self.group)
        self.assertEqual(self.values(results), [])

    def test_a_transform_divides_results_that_exceed_one_request(self) -> None:
        self.fill(2000)
        results = self.new_topic()

        def enlarge(record: quipu.Record, transaction: quipu.Transaction) -> None:
            if record.offset >= 1964:
                transaction.send(results, bytes(1_000_000))
            if record.offset == 1999:
                self.client.stop()

        self.client.transform(self.topic, enlarge, group=self.group)
        self.assertEqual((len(self.values(results)), self.committed()), (36, 2000))

    def test_a_transform_continues_in_a_topic_that_is_created_again(self) -> None:
        self.client.send(self.topic, "old")
        results = self.new_topic()

        def copy(record: quipu.Record, transaction: quipu.Transaction) -> None:
            transaction.send(results, record.value)
            if record.value == b"old":
                self.client.call(DeleteTopicRequest(name=self.topic))
                self.client.create_topic(self.topic)
                self.fill(1)
            else:
                self.client.stop()

        self.client.transform(self.topic, copy, group=self.group)
        self.assertEqual(self.values(results), [b"0"])

    def test_a_handler_that_yields_commits_nothing(self) -> None:
        self.fill(1)
        with self.assertRaisesRegex(TypeError, "yield"):
            self.client.transform(self.topic, lambda record, _: (yield record), group=self.group)
        self.assertEqual(self.committed(), 0)

    def test_a_transform_whose_partition_moves_repeats_no_result(self) -> None:
        self.fill(20)
        results, resets = self.new_topic(), []

        def double(record: quipu.Record, transaction: quipu.Transaction) -> None:
            if record.offset == 10 and not resets:
                # The reset ends the assignment while the transaction is being filled.
                target = {"offset": self.committed()}
                resets.append(
                    self.client.call(ResetOffsetsRequest(group=self.group, target=target))
                )
            transaction.send(results, record.value * 2)

        self.in_background(lambda client: client.transform(self.topic, double, group=self.group))
        wait_until(lambda: resets and self.committed() == 20)
        self.assertEqual(self.values(results), [b"%d%d" % (n, n) for n in range(20)])


class AsyncioTest(LogTest, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        stack = AsyncExitStack()
        self.addAsyncCleanup(stack.aclose)
        self.client = await stack.enter_async_context(quipu.aio.connect())
        self.topic = f"test-{uuid.uuid4()}"
        await self.client.create_topic(self.topic)

    async def test_records_are_produced_consumed_and_replayed(self) -> None:
        async with self.client.producer(self.topic, buffer_bytes=1000) as producer:
            deliveries = [await producer.send(str(number)) for number in range(100)]
        self.assertEqual(await deliveries[-1], (0, 99))
        async with self.client.replay(self.topic, start=98) as history:
            self.assertEqual([it.offset async for it in history], [98, 99])
        self.assertEqual(history.position.offsets, {0: 100})
        async with self.client.consume(self.topic, group=self.topic) as consumer:
            async for record in consumer:
                if record.offset == 50:
                    break
        offsets = await self.client.call(FetchOffsetsRequest(group=self.topic))
        self.assertEqual(offsets.offsets[0].next_offset, 50)

    async def test_a_stopped_transform_commits_its_current_record_and_no_later_one(self) -> None:
        async with self.client.transaction() as transaction:
            for number in range(5):
                transaction.send(self.topic, str(number))

        async def handle(record: quipu.Record, _: quipu.aio.Transaction) -> None:
            if record.offset == 2:
                self.client.stop()

        await self.client.transform(self.topic, handle, group=self.topic)
        offsets = await self.client.call(FetchOffsetsRequest(group=self.topic))
        self.assertEqual(offsets.offsets[0].next_offset, 3)

    async def test_a_source_is_opened_only_by_a_block(self) -> None:
        for source in self.client.replay(self.topic), self.client.consume(self.topic, group="g"):
            self.assertRaises(TypeError, aiter, source)
            with self.assertRaises(TypeError):
                await source

    async def test_a_cancellation_at_any_moment_loses_no_record(self) -> None:
        async with self.client.producer(self.topic) as producer:
            for number in range(300):
                await producer.send(str(number))
        seen = set()

        async def consume() -> None:
            async with self.client.consume(self.topic, group=self.topic) as consumer:
                async for record in consumer:
                    await asyncio.sleep(0.001)
                    seen.add(record.offset)

        timeout = 0.001
        while len(seen) < 300:
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(consume(), timeout)
            timeout *= 1.3
            self.assertLess(timeout, 60, "a cancelled member still holds the partition")

    async def test_a_timeout_of_a_follower_loses_no_record(self) -> None:
        async with self.client.follow(self.topic) as records:
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(records), 0.1)
            await self.client.send(self.topic, "late")
            self.assertEqual((await anext(records)).value, b"late")

    async def test_a_timeout_of_a_follower_loses_no_batch(self) -> None:
        async with self.client.follow(self.topic) as reader:
            batches = reader.batches()
            self.assertEqual(await anext(batches), quipu.Batch([], reader.position, True))
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(batches), 0.1)
            await self.client.send(self.topic, "late", key="alice")
            record, _ = await self.client.latest(self.topic, "alice")
            self.assertEqual(await anext(batches), quipu.Batch([record], reader.position, True))

    async def test_two_tasks_cannot_wait_for_the_same_iterator(self) -> None:
        async with self.client.consume(self.topic, group=self.topic) as consumer:
            records = aiter(consumer)
            first = asyncio.ensure_future(anext(records))
            await asyncio.sleep(0)
            with self.assertRaises(quipu.ConflictError):
                await anext(records)
            await self.client.send(self.topic, "cup")
            self.assertEqual((await first).value, b"cup")

    async def test_a_handler_that_exceeds_the_processing_timeout_is_cancelled(self) -> None:
        self.enterContext(mock.patch.object(WorkerOptions, "limit", 0.1))
        await self.client.create_queue(self.topic, self.topic, max_attempts=1)
        await self.client.send(self.topic, "hangs")
        seen = []

        async def handle(_: quipu.Job) -> None:
            self.client.stop()
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError as error:
                seen.append(str(error))
                raise

        with self.assertLogs("quipu", "ERROR"):
            await self.client.work(self.topic, handle)
        failed = await self.client.call(ListFailedRecordsRequest(filter={"group": self.topic}))
        self.assertEqual(seen, ["the handler has exceeded processing_timeout"])
        self.assertIn("processing_timeout", failed.records[0].error)

    async def test_a_waiting_handler_is_not_garbage_collected(self) -> None:
        await self.client.create_queue(self.topic, self.topic)
        await self.client.send(self.topic, "cup")
        waits = asyncio.Queue()

        async def handle(_: quipu.Job) -> None:
            # Like the reader of a TCP stream, this event is reachable only from its task.
            event = asyncio.Event()
            waits.put_nowait(weakref.ref(event))
            await event.wait()

        worker = asyncio.create_task(self.client.work(self.topic, handle))
        event = await waits.get()
        await asyncio.sleep(0.1)
        gc.collect()
        if event() is None:
            self.client._session.abort()  # The lost handler would block `close`.
            self.fail("the handler was collected")
        event().set()
        self.client.stop()
        await worker

    async def test_a_handler_that_awaits_a_cancelled_task_has_failed(self) -> None:
        await self.client.create_queue(self.topic, self.topic, keyed=True, max_attempts=1)
        for value in "bad", "good":
            await self.client.send(self.topic, value, key="alice")
        seen = []

        async def handle(job: quipu.Job) -> None:
            seen.append(job.value)
            if len(seen) == 1:
                task = asyncio.create_task(asyncio.sleep(60))
                task.cancel()
                await task
            self.client.stop()

        with self.assertLogs("quipu"):
            await self.client.work(self.topic, handle)
        self.assertEqual(seen, [b"bad", b"good"])

    async def test_a_worker_answers_concurrent_requests_until_it_is_cancelled(self) -> None:
        replies = f"{self.topic}.replies"
        await self.client.create_topic(replies)
        await self.client.create_queue(self.topic, self.topic)
        working = self.client.work(
            self.topic, lambda job: self.client.reply(job, job.value), concurrency=8
        )
        worker = asyncio.create_task(working)
        requests = [self.client.request(self.topic, str(n), reply_topic=replies) for n in range(30)]
        self.assertEqual([int(it.value) for it in await asyncio.gather(*requests)], list(range(30)))
        worker.cancel()
        await asyncio.wait([worker])
        offsets = await self.client.call(FetchOffsetsRequest(group=self.topic))
        self.assertEqual(offsets.offsets[0].lag, 0)


def setUpModule() -> None:
    assert "QUIPU_SERVER" in os.environ and "QUIPU_CA" in os.environ, __doc__
