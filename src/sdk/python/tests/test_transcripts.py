"""Replays `proto/transcripts` against both APIs. These tests need no server."""

import json
import unittest
from pathlib import Path
from unittest import mock

from replay.application import Application, AsyncApplication, BlockingApplication
from replay.node import Node
from replay.world import World

TRANSCRIPTS = Path(__file__).parents[4] / "proto" / "transcripts"
FEATURES = {"callbacks", "manual", "read_ahead", "revoke_at_stop", "transform"}


def replay(
    kind: type[Application],
    about: str,
    steps: list[dict],
    needs: list[str] = (),
    options: dict = (),
) -> None:
    assert FEATURES.issuperset(needs), f"unknown features in {needs}"
    with World() as world:
        node = Node(world)
        world.enter_context(mock.patch("quipu._connection._open_channel", return_value=node))
        application = kind(world, node, **dict(options))
        application.start()
        world.callback(application.close)
        world.settle()
        for number, step in enumerate(steps, 1):
            fields = {name.replace("from", "from_"): value for name, value in step.items()}
            method = f"do_{fields.pop('do')}"
            try:
                (getattr(node, method, None) or getattr(application, method))(**fields)
                world.settle()
                assert not node.violations, node.violations
            except Exception as error:
                error.add_note(f"step {number} at {world.now_ms} ms: {step}\n{about}")
                raise
        application.check_nothing_is_unclaimed()


class TranscriptTest(unittest.TestCase):
    def replay_all(self, kind: type[Application]) -> None:
        files = sorted(TRANSCRIPTS.glob("*.json"))
        self.assertTrue(files, f"{TRANSCRIPTS} has no transcripts")
        for file in files:
            with self.subTest(file.stem):
                replay(kind, **json.loads(file.read_text()))

    def test_the_blocking_api_follows_the_transcripts(self) -> None:
        self.replay_all(BlockingApplication)

    def test_asyncio_follows_the_transcripts_although_its_waits_time_out(self) -> None:
        self.replay_all(AsyncApplication)
