"""The fixtures for pytest, which loads this module as a plugin."""

import os
from collections.abc import Iterator

import pytest

from .._client import Client, connect
from . import Server

# A test must not use the credentials of a real cluster, which would also enable TLS.
_CREDENTIALS = ("QUIPU_CA", "QUIPU_TOKEN", "QUIPU_CLIENT_CERT", "QUIPU_CLIENT_KEY")


@pytest.fixture
def quipu_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Starts an empty server for one test, and returns its address.

    It also sets QUIPU_SERVER, so `quipu.connect()` reaches this server. If QUIPU_TEST_SERVER is
    set, all tests share the server at that address instead.
    """
    for name in _CREDENTIALS:
        monkeypatch.delenv(name, raising=False)
    if shared := os.environ.get("QUIPU_TEST_SERVER"):
        monkeypatch.setenv("QUIPU_SERVER", shared)
        yield shared
        return
    with Server() as server:
        monkeypatch.setenv("QUIPU_SERVER", server.address)
        yield server.address


@pytest.fixture
def quipu_client(quipu_server: str) -> Iterator[Client]:
    """Returns a client of `quipu_server`."""
    with connect(quipu_server) as client:
        yield client
