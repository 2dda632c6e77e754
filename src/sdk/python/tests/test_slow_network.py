"""Members and readers whose messages take long to arrive. These tests run in virtual time."""

import unittest
from collections.abc import Callable
from unittest import mock

from replay.application import BlockingApplication
from replay.node import Node, Status, Stream
from replay.world import World

from quipu._window import Credit, Window


class SlowNode(Node):
    """A node whose records take `delay_ms` to arrive, and hold up its pings and other messages."""

    delay_ms = 0
    ping_timeout_ms = 4_000

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.calls: list[bool] = []
        """For each Consume call, whether its channel has pings."""

    def open_channel(self, address: str, pems: object, options: list) -> mock.Mock:
        has_pings = "grpc.keepalive_time_ms" in dict(options)

        def consume(requests, metadata):
            self.calls.append(has_pings)
            stream = self.stream_stream()(requests, metadata)
            stream.send = self._delaying(stream, has_pings)
            return stream

        return mock.Mock(unary_unary=self.unary_unary, stream_stream=lambda *_: consume)

    def _delaying(self, stream: Stream, has_pings: bool) -> Callable[..., None]:
        world, send = self._world, stream.send
        busy_until = 0

        def after(ms: int, action: Callable[[], None]) -> None:
            world.block_until(lambda: world.now_ms >= ms)
            action()

        def send_slowly(**message: object) -> None:
            nonlocal busy_until
            busy_until = max(busy_until, world.now_ms) + self.delay_ms * ("data" in message)
            if has_pings and busy_until - world.now_ms > self.ping_timeout_ms:
                status = Status()
                status.details = lambda: "ping timeout"
                world.spawn(after, world.now_ms + self.ping_timeout_ms, lambda: stream.end(status))
            world.spawn(after, busy_until, lambda: send(**message))

        return send_slowly


class SlowNetworkTest(unittest.TestCase):
    def setUp(self) -> None:
        self.world = self.enterContext(World())
        self.node = SlowNode(self.world)
        self.enterContext(mock.patch("quipu._connection._open_channel", self.node.open_channel))
        self.application = BlockingApplication(self.world, self.node)
        self.application.start()
        self.addCleanup(self.application.close)
        self.node.do_assign(0)
        self.world.settle()

    def receive(self, offset: int, delay_ms: int, within_ms: int = 40_000) -> None:
        self.node.delay_ms = delay_ms
        self.node.do_append(0, [offset])
        self.application.do_take({"0": [offset]}, within_ms)

    def test_a_message_may_take_longer_than_the_lease_while_its_node_answers(self) -> None:
        self.node.ping_timeout_ms = 60_000
        self.receive(0, delay_ms=12_000)
        self.assertEqual(self.node.calls, [True])

    def test_a_stream_whose_pings_wait_behind_its_records_continues_without_pings(self) -> None:
        for offset in range(3):
            self.receive(offset, delay_ms=12_000)
        self.assertEqual(self.node.calls, [True, False])

    def test_each_attempt_waits_longer_for_a_large_message(self) -> None:
        self.receive(0, delay_ms=100_000, within_ms=300_000)

    def test_a_frozen_node_is_left_although_the_stream_has_no_pings(self) -> None:
        self.receive(0, delay_ms=12_000)
        self.node.do_freeze()
        self.receive(1, delay_ms=0, within_ms=5_000)

    def test_a_stream_gets_its_pings_back_when_no_message_has_been_late_for_minutes(self) -> None:
        self.receive(0, delay_ms=12_000)
        self.application.do_idle(330_000)
        self.receive(1, delay_ms=0)
        self.assertEqual(self.node.calls, [True, False, True])

    def test_a_late_message_does_not_extend_the_right_to_deliver_records(self) -> None:
        self.node.ping_timeout_ms = 60_000
        self.node.do_append(0, [0, 1])
        self.application.do_take({"0": [0]})
        self.node.delay_ms = 14_000
        self.node.do_append(0, [2])
        self.application.do_wait(10_000)
        self.application.do_idle(3_000)
        self.application.do_take({"0": [1, 2]})

    def test_the_credit_grows_only_on_a_fast_network(self) -> None:
        for seconds, expected in (8, 256 << 10), (0.1, 4 << 20):
            credit = Credit(0)
            for number in range(1, 20):
                credit.use(1 << 20, number * seconds)
            self.assertEqual(credit.bytes_max, expected)
            self.assertEqual(credit.owed, (19 << 20) + expected - (256 << 10))


class WindowTest(unittest.TestCase):
    def test_one_partition_raises_the_window_to_what_is_carried_in_a_second(self) -> None:
        for bytes_per_second in 100_000, 250_000, 10_000_000:
            window = Window()
            for _ in range(20):
                size = window.bytes_max // 2
                window._adapt(size, size, 0.02 + size / bytes_per_second, is_answered=True)
            self.assertTrue(0.9 < window.bytes_max / bytes_per_second <= 1, window.bytes_max)
