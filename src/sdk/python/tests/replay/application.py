"""The application of the transcripts, once for the blocking API and once for asyncio."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import quipu
import quipu.aio

from .node import GROUP, TOPIC, Node
from .world import World

WITHIN_MS = 40_000
Notice = dict[str, object]
Delivery = list[quipu.Record] | Notice


class Failure(Exception):
    """Ends a loop without finishing its delivery."""


class Application:
    """A method `do_x` is the step `x`. The subclasses run the loop."""

    def __init__(
        self,
        world: World,
        node: Node,
        commits: str = "auto",
        max_records: int | None = None,
        max_wait_ms: int = 0,
        callbacks: bool = False,
        processing_timeout_ms: int = 60_000,
    ) -> None:
        assert commits in ("auto", "manual", "transaction"), commits
        self.world = world
        self.node = node
        self.commits = commits
        self.max_records = max_records
        self.max_wait = max_wait_ms / 1000
        self.arguments = {
            "group": GROUP,
            "on_gap": self._on_gap,
            "processing_timeout": processing_timeout_ms / 1000,
        }
        if commits != "transaction":
            self.arguments["auto_commit"] = commits == "auto"
        if callbacks:
            kinds = {"on_assign": "assigned", "on_revoke": "revoked", "on_lost": "lost"}
            self.arguments |= {name: partial(self._notify, kind) for name, kind in kinds.items()}
        self.client = self.consumer = None
        self.held: Delivery | None = None
        self.is_claimed = False
        self.retries = False
        self.has_ended = False
        self.error: quipu.QuipuError | None = None
        self.last_transaction = None
        self.starts: dict[quipu.TopicPartition, int] = {}
        self._token = 0
        self._received: dict[tuple[int, int], quipu.Record] = {}
        self._received_by_loop: set[tuple[int, int]] = set()

    # The steps.

    def do_take(self, records: dict[str, list[int]], within_ms: int = WITHIN_MS) -> None:
        found = defaultdict(list)
        for _ in range(1 if self.max_records else sum(map(len, records.values()))):
            delivery = self._claim(within_ms)
            assert isinstance(delivery, list), f"received {delivery}"
            for record in delivery:
                assert record.value == b"%d" % record.offset, record
                found[str(record.partition)].append(record.offset)
        assert found == records, f"received {dict(found)}"

    def do_notice(self, start: int | None = None, within_ms: int = WITHIN_MS, **expected) -> None:
        delivery = self._claim(within_ms)
        assert delivery == expected, f"received {delivery}"
        if start is not None:
            self.starts[quipu.TopicPartition(TOPIC, expected["partition"])] = start
            self.node.partitions[expected["partition"]].chosen_start = start

    def do_error(self, reason: str, within_ms: int = WITHIN_MS) -> None:
        self._ask(within_ms)
        assert self.error and self.error.reason == reason, f"received {self.held or self.error!r}"
        self.error = None

    def do_idle(self, ms: int) -> None:
        assert not self._ask(ms), f"received {self.held or self.error!r}"

    def do_wait(self, ms: int) -> None:
        self.world.run_until(lambda: False, ms)

    def do_commit(
        self,
        partition: int | None = None,
        offset: int = 0,
        fails: bool = False,
        within_ms: int = WITHIN_MS,
    ) -> None:
        if partition is None:
            record, covered = None, self._received_by_loop
        else:
            record = self._received[partition, offset]
            covered = [it for it in self._received if it[0] == partition and it[1] <= offset]
        for index, covered_offset in covered:
            self.node.partitions[index].processed.add(covered_offset)
        outcomes: list[bool] = []
        self.start_commit(record, outcomes.append)
        self.world.run_until(lambda: outcomes, within_ms)
        assert outcomes == [not fails], f"the outcome is {outcomes}"

    def do_stop(self, revoked: list[int] = (), within_ms: int = WITHIN_MS) -> None:
        (self.consumer or self.client).stop()
        found = []
        while self._ask(within_ms) and self.held:
            self.is_claimed = True
            found.append(self.held)
        expected = [{"kind": "revoked", "partition": partition} for partition in revoked]
        assert sorted(found, key=str) == sorted(expected, key=str), f"received {found}"
        assert self.has_ended, "the consumer has not closed"

    def do_fail(self, within_ms: int = WITHIN_MS) -> None:
        self._leave_loop()
        assert self.world.run_until(lambda: self.has_ended, within_ms), "the consumer is not closed"

    def do_retry(self, max_records: int | None = None) -> None:
        self.max_records = max_records or self.max_records
        self.retries = True
        self._leave_loop()

    def do_renew_token(self) -> None:
        self._token += 1

    def do_send_late(self) -> None:
        with suppress(quipu.ClosedError):
            self.last_transaction.send("results", "late")
            raise AssertionError("the transaction has accepted a late result")

    def check_nothing_is_unclaimed(self) -> None:
        assert self.held is None or self.is_claimed, f"no step has claimed {self.held}"
        assert self.error is None, f"no step has claimed {self.error!r}"

    def close(self) -> None:
        """Ends the loop and the client, whatever state a transcript has left."""
        self.world.settle()
        if not self.has_ended:
            self.is_claimed = True
            self.error = None
            self._leave_loop()
        self.world.run_until(lambda: self.has_ended, WITHIN_MS)

    def _ask(self, within_ms: int) -> bool:
        """Returns True if the loop has received a delivery, or has ended."""
        if self.held is not None and self.is_claimed:
            self._note_finished(self.held)
            self.held = None
            self.release(None)
        return self.world.run_until(lambda: self.held is not None or self.has_ended, within_ms)

    def _claim(self, within_ms: int) -> Delivery:
        self._ask(within_ms)
        assert self.held is not None, f"received {self.error or 'nothing'!r}"
        self.is_claimed = True
        return self.held

    def _note_finished(self, delivery: Delivery) -> None:
        if isinstance(delivery, dict):
            if delivery["kind"] == "gap":
                self.node.partitions[delivery["partition"]].processed.add(delivery["to"] - 1)
        elif self.commits != "manual":
            for record in delivery:
                self.node.partitions[record.partition].processed.add(record.offset)

    def _leave_loop(self) -> None:
        self.check_nothing_is_unclaimed()
        self._received_by_loop = set()
        if self.held is None:
            self.interrupt()
        else:
            self.held = None
            self.release(Failure())

    # What the loops share.

    def token(self) -> str:
        return f"quipu_{self._token}"

    def note_delivery(self, delivery: Delivery) -> None:
        self.held = delivery
        self.is_claimed = False
        for record in delivery if isinstance(delivery, list) else ():
            self._received[record.partition, record.offset] = record
            self._received_by_loop.add((record.partition, record.offset))

    def source(self):
        if self.max_records:
            return self.consumer.batches(self.max_records, self.max_wait)
        return self.consumer

    def take_retry(self) -> bool:
        retries, self.retries = self.retries, False
        return retries

    def _on_gap(self, gap: quipu.Gap):
        offsets = {"from_": gap.from_offset, "to": gap.to_offset}
        return self.hold_all([{"kind": "gap", "partition": gap.partition, **offsets}])

    def _notify(self, kind: str, partitions: list[quipu.TopicPartition]):
        self.starts = {}
        return self.hold_all([{"kind": kind, "partition": it.partition} for it in partitions])


class BlockingApplication(Application):
    def start(self) -> None:
        self._outcomes: list[Failure | None] = []
        self._thread = self.world.spawn(self._run)

    def release(self, failure: Failure | None) -> None:
        self._outcomes.append(failure)

    def interrupt(self) -> None:
        self.world.interrupt(self._thread, Failure())

    def start_commit(self, record: quipu.Record | None, report: Callable[[bool], None]) -> None:
        self.world.spawn(lambda: report(self.consumer.commit(record)))

    def hold_all(self, deliveries: list[Delivery]) -> dict:
        for delivery in deliveries:
            self.note_delivery(delivery)
            self.world.block_until(lambda: self._outcomes)
            if failure := self._outcomes.pop():
                raise failure
        return self.starts

    def _run(self) -> None:
        try:
            with quipu.connect("node", token=self.token) as self.client:
                if self.commits == "transaction":
                    self._repeat(
                        lambda: self.client.transform(TOPIC, self._handle, **self.arguments)
                    )
                else:
                    with self.client.consume(TOPIC, **self.arguments) as self.consumer:
                        self._repeat(self._loop)
        except quipu.QuipuError as error:
            self.error = error
        self.has_ended = True

    def _repeat(self, loop: Callable[[], None]) -> None:
        while True:
            with suppress(Failure):
                loop()
            if not self.take_retry():
                return

    def _loop(self) -> None:
        for item in self.source():
            self.hold_all([item if isinstance(item, list) else [item]])

    def _handle(self, record: quipu.Record, transaction: quipu.Transaction) -> None:
        transaction.send("results", f"{record.partition}:{record.offset}")
        self.hold_all([[record]])
        self.last_transaction = transaction


class AsyncApplication(Application):
    """Its wait for a delivery times out at every tick, which must make no difference."""

    def start(self) -> None:
        self._timeout: asyncio.Timeout | None = None
        self._task = self.world.loop.create_task(self._run())
        self.world.on_tick.append(self._time_out)

    def release(self, failure: Failure | None) -> None:
        self._outcome.set_result(failure)

    def interrupt(self) -> None:
        self._task.cancel()

    def start_commit(self, record: quipu.Record | None, report: Callable[[bool], None]) -> None:
        self._commit = self.world.loop.create_task(self.consumer.commit(record))
        self._commit.add_done_callback(lambda task: report(task.result()))

    async def hold_all(self, deliveries: list[Delivery]) -> dict:
        for delivery in deliveries:
            self.note_delivery(delivery)
            self._outcome = self.world.loop.create_future()
            if failure := await self._outcome:
                raise failure
        return self.starts

    def _time_out(self) -> None:
        if timeout := self._timeout:
            self.world.loop.call_soon(lambda: timeout is self._timeout and timeout.reschedule(0))

    async def _run(self) -> None:
        try:
            async with quipu.aio.connect("node", token=self.token) as self.client:
                if self.commits == "transaction":
                    transform = partial(self.client.transform, TOPIC, self._handle)
                    await self._repeat(lambda: transform(**self.arguments))
                else:
                    async with self.client.consume(TOPIC, **self.arguments) as self.consumer:
                        await self._repeat(self._loop)
        except quipu.QuipuError as error:
            self.error = error
        self.has_ended = True

    async def _repeat(self, loop) -> None:
        while True:
            try:
                await loop()
            except Failure:
                pass
            except asyncio.CancelledError:
                self._task.uncancel()
            if not self.take_retry():
                return

    async def _loop(self) -> None:
        items = aiter(self.source())
        while True:
            try:
                async with asyncio.timeout(None) as self._timeout:
                    item = await anext(items, None)
            except TimeoutError:
                continue
            finally:
                self._timeout = None
            if item is None:
                return
            await self.hold_all([item if isinstance(item, list) else [item]])

    async def _handle(self, record: quipu.Record, transaction: quipu.aio.Transaction) -> None:
        transaction.send("results", f"{record.partition}:{record.offset}")
        await self.hold_all([[record]])
        self.last_transaction = transaction
