"""Starts a Quipu server for the tests of an application.

With pytest, use the fixtures `quipu_client` and `quipu_server`, which need no import. With other
frameworks, use `Server` in a `with` block.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sysconfig

from .._errors import UnavailableError

__all__ = ["Server"]

_STOP_TIMEOUT = 30


class Server:
    """A `quipu dev` process on free ports, whose data is deleted when it stops.

    Args:
        nodes: The number of nodes.

    Attributes:
        address: The addresses of the nodes, for `quipu.connect`.

    Raises:
        UnavailableError: The program is missing, or has not started. The library runs the program
            that QUIPU_PROGRAM names, or else `quipu` from the Python environment or the PATH.
    """

    def __init__(self, nodes: int = 1) -> None:
        command = [_find_program(), "dev", "--port=0", f"--nodes={nodes}", "--output=json"]
        # The server also stops at the end of its input, that is, if this process is killed.
        self._process = subprocess.Popen(
            [*command, "--stop-with-input"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._process.stdout
        try:
            if not (ready := self._process.stdout.readline()):
                raise UnavailableError("`quipu dev` has not started: see its message above")
            self.address = ",".join(json.loads(ready)["servers"])
        except BaseException:
            self.stop()
            raise

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Stops the server, and deletes its data."""
        with self._process:
            self._process.terminate()
            try:
                self._process.wait(_STOP_TIMEOUT)
            except subprocess.TimeoutExpired:
                self._process.kill()


def _find_program() -> str:
    name = os.environ.get("QUIPU_PROGRAM") or "quipu"
    # Tools often run the Python of an environment without adding its scripts to the PATH.
    path = os.pathsep.join([sysconfig.get_path("scripts"), os.environ.get("PATH", os.defpath)])
    if program := shutil.which(name, path=path):
        return program
    raise UnavailableError(
        f"cannot find the program {name!r}: install the package quipu-server, or set QUIPU_PROGRAM "
        "to its path"
    )
