"""Reads the servers, certificates and token of a client from arguments, variables and files.

No error quotes a value that can be a secret, because users put secrets in the wrong place.
"""

import codecs
import os
import re
import ssl
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from ._errors import InvalidArgumentError

File = str | os.PathLike[str]
"""The path of a file."""
Token = File | Callable[[], str]
"""A token, the path of a file with a token, or a function that returns a token."""

_ADDRESS = re.compile(r"([\w.-]+|\[[\da-fA-F:.]+\])(?::(\d{1,5}))?")
_SECRET = re.compile(r"@|quipu_\S+_[\da-f]{16}|eyJ|whsec_|PRIVATE KEY")
_PEM_BLOCK = re.compile(r"^-----BEGIN ([^-\n]+)-----\n[^-]+^-----END \1-----$", re.MULTILINE)


class Pems(NamedTuple):
    """The contents of the files for TLS."""

    ca: bytes | None
    key: bytes | None
    cert: bytes | None


def variable(name: str) -> str:
    """Returns a variable of the environment, or an empty text."""
    return _unquoted(os.environ.get(name, ""))


def addresses_of(servers: str | Iterable[str] | None) -> list[str]:
    """Returns HOST:PORT for each server."""
    if servers is None:
        servers = variable("QUIPU_SERVER") or "127.0.0.1:7401"
    if isinstance(servers, str):
        servers = [server for server in servers.split(",") if server.strip()]
    servers = list(servers)
    if any(_SECRET.search(str(server)) for server in servers):
        raise InvalidArgumentError("invalid server: use HOST:PORT, without a user or a secret")
    addresses = []
    for server in servers:
        match = isinstance(server, str) and _ADDRESS.fullmatch(server.strip())
        if not match or not 0 < int(match[2] or 7401) < 65536:
            raise InvalidArgumentError(f'invalid server {server!r}: use HOST:PORT, as "log-1:7401"')
        addresses.append(f"{match[1]}:{match[2] or 7401}")
    if not addresses:
        raise InvalidArgumentError("servers is empty: give the address of at least one node")
    return addresses


def read_pems(ca: File | None, cert: File | None, key: File | None, has_token: bool) -> Pems | None:
    """Returns the files for TLS, or None for a connection without TLS."""
    ca = ca or variable("QUIPU_CA")
    cert = cert or variable("QUIPU_CLIENT_CERT")
    key = key or variable("QUIPU_CLIENT_KEY")
    if bool(cert) != bool(key):
        raise InvalidArgumentError("give both client_cert and client_key, or neither")
    # A token is never sent without TLS.
    if not (ca or cert or has_token):
        return None
    return Pems(
        _read_certificates("ca", ca) if ca and str(ca).lower() != "system" else None,
        _read_pem("client_key", key, "PRIVATE KEY") if key else None,
        _read_certificates("client_cert", cert) if cert else None,
    )


def is_literal(token: Token) -> bool:
    """Returns True for a token itself, and False for a file or a function."""
    return (
        isinstance(token, str)
        and _bare(token).startswith(("quipu_", "eyJ"))
        and not token.endswith(".token")
    )


def read_token(token: Token) -> str:
    """Returns the present token. A file is read for each call, so that it can be replaced."""
    if callable(token):
        text = token()
    elif is_literal(token):
        text = str(token)
    else:
        text = _read_text(token, "token is neither a token nor a readable file")
    if not re.fullmatch(r"[!-~]+", _bare(text)):
        raise InvalidArgumentError("a token must be one word of ASCII characters")
    return _bare(text)


def _read_certificates(name: str, file: File) -> bytes:
    pem = _read_pem(name, file, "CERTIFICATE")
    try:
        # gRPC would report a damaged certificate as an unavailable cluster.
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem.decode())
    except ssl.SSLError:
        raise InvalidArgumentError(f"the file of {name} has a damaged certificate") from None
    return pem


def _read_pem(name: str, file: File, label: str) -> bytes:
    """Returns the blocks of a PEM file whose label ends with `label`."""
    text = _read_text(file, f"cannot read the file of {name}")
    # `cat` keeps the byte order mark of each file, and adds no line break after a file.
    text = text.replace("\ufeff", "").replace("----------BEGIN ", "-----\n-----BEGIN ")
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    blocks = list(_PEM_BLOCK.finditer("\n".join(lines)))
    if len(blocks) < sum(line.startswith("-----BEGIN ") for line in lines):
        message = "a PEM block is incomplete or encrypted, or has lost its line breaks"
        raise InvalidArgumentError(f"cannot use the file of {name}: {message}")
    found = [it[0] for it in blocks if it[1].endswith(label) and "ENCRYPTED" not in it[1]]
    if not found:
        raise InvalidArgumentError(f"{name} must be a PEM file with an unencrypted {label.lower()}")
    return "\n".join([*found, ""]).encode("ascii", errors="replace")


def _read_text(file: File, failure: str) -> str:
    try:
        content = Path(file).read_bytes()
    except OSError as error:
        reason = error.strerror
    else:
        is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        text = content.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace")
        if "\0" not in text:
            return text
        reason = "it is binary, like DER, or UTF-16 without a byte order mark; save it as UTF-8"
    # Outside of the handler, because the OSError contains the path, which can be a secret.
    raise InvalidArgumentError(f"{failure}: {reason}")


def _bare(token: str) -> str:
    return re.sub(r"(?i)^Bearer +", "", _unquoted(token))


def _unquoted(text: str) -> str:
    """Removes the space and the quotes around a value. `docker run --env-file` keeps both."""
    text = text.strip()
    return text[1:-1].strip() if text[:1] in {'"', "'"} and text[1:].endswith(text[0]) else text
