"""Files and variables as people write them, against the cluster in QUIPU_SERVER."""

import os
import tempfile
import traceback
import unittest
from pathlib import Path
from unittest import mock

import quipu
from quipu.v1.topic_pb2 import ListTopicsRequest

CA = Path(os.environ["QUIPU_CA"]).read_text()
TOKEN = Path(os.environ["QUIPU_TOKEN"]).read_text().strip()


def list_topics(**variables: str) -> None:
    with mock.patch.dict(os.environ, variables), quipu.connect(timeout=5) as client:
        client.call(ListTopicsRequest())


class SettingsTest(unittest.TestCase):
    def save(self, text: str, encoding: str = "utf-8") -> str:
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "file"
        path.write_text(text, encoding=encoding, newline="\r\n")
        return str(path)

    def test_files_from_windows_are_read(self) -> None:
        for encoding in "utf-8-sig", "utf-16":
            list_topics(QUIPU_CA=self.save(CA, encoding), QUIPU_TOKEN=self.save(TOKEN, encoding))

    def test_pasted_values_are_read(self) -> None:
        for token in f'"{TOKEN}"', f" {TOKEN}\r", f"Bearer {TOKEN}":
            list_topics(QUIPU_TOKEN=token, QUIPU_SERVER=f'"{os.environ["QUIPU_SERVER"]}, "')

    def test_a_bad_authority_is_refused_with_the_cause(self) -> None:
        for file, cause in [
            (self.save(CA.replace("\n", " ")), "line breaks"),
            (self.save(CA.replace("\nMII", "\nAAA")), "damaged"),
            (self.save(CA, "utf-16-le"), "UTF-16"),
        ]:
            with self.assertRaisesRegex(quipu.InvalidArgumentError, cause):
                list_topics(QUIPU_CA=file)

    def test_no_error_contains_a_misplaced_secret(self) -> None:
        secret = TOKEN.rsplit("_", 1)[1]
        for name, value in [
            ("QUIPU_SERVER", f"amqp://ann:{secret}@127.0.0.1:1"),
            ("QUIPU_SERVER", TOKEN),
            ("QUIPU_CA", TOKEN),
            ("QUIPU_TOKEN", secret),
        ]:
            with self.assertRaises(quipu.InvalidArgumentError) as caught:
                list_topics(**{name: value})
            self.assertNotIn(secret, "".join(traceback.format_exception(caught.exception)))
