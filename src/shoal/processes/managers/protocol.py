"""What the driver, the submitter and the tasks send each other, and what they need from a cluster manager."""

from __future__ import annotations

import io
import json
import socket
import threading
from collections.abc import Buffer, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from shoal.utils.tls import Tls

STARTED_ON = "SHOAL_STARTED_ON"
"""The manager's name, in the environment of a rank that it has started."""
START_SECONDS = 300.0
"""How long a manager has to start, and then to place all tasks."""
LOOPBACK = "127.0.0.1"
_LONGEST_MESSAGE = 1 << 20
_HANDSHAKE_SECONDS = 30.0
_KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}

WORKER_BYTES = 8e9
"""The main memory to request for a worker that no cluster file describes as a CPU."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ManagerRequest:
    """What a run asks of a manager.

    Args:
        manager: ``"spark"`` or ``"ray"``.
        address: of an existing cluster; None leaves it to the manager's own settings.
        threads: the cores to reserve for each worker.
        gpus: reserve one GPU for each worker, if the cluster offers GPUs.
        needs_gpus: also if it offers none at the moment, as when its GPU nodes have scaled to zero.
        memory_bytes: the main memory to request for each worker, where the manager enforces a limit.
    """

    manager: str
    address: str | None
    workers: int
    threads: int
    gpus: bool
    needs_gpus: bool = False
    memory_bytes: float = WORKER_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """What every task receives through the manager.

    Args:
        host, port: where the driver listens.
        key: in hexadecimal; authenticates and encrypts the connections to the driver.
        arguments: of ``shoal``.
        folder: the driver's working directory.
        shared: paths on the driver that every node must see.
    """

    manager: str
    host: str
    port: int
    key: str
    arguments: list[str]
    folder: str
    shared: list[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """A connection to a cluster.

    Args:
        host: the address at which its nodes reach this machine.
        description: names the cluster for the user.
        run: runs one task per worker, and returns when all have ended.
    """

    host: str
    description: str
    run: Callable[[Assignment], object]


class Encrypted(io.RawIOBase):
    """The stream of a blocking socket, through TLS. Unlike an `ssl.SSLSocket`, one thread may read while another sends.

    Raises:
        OSError: the handshake failed, as when the other side lacks `key`.
    """

    def __init__(self, connection: socket.socket, key: str, *, is_server: bool) -> None:
        self._connection = connection
        self._tls = Tls(bytes.fromhex(key), is_server=is_server)
        self._lock = threading.Lock()
        connection.settimeout(_HANDSHAKE_SECONDS)
        while True:
            reply, is_complete = self._tls.handshake()
            connection.sendall(reply)
            if is_complete:
                break
            if not self._feed():
                raise ConnectionError("closed during the TLS handshake")
        connection.settimeout(None)

    def encrypt(self, plaintext: bytes) -> bytes:
        with self._lock:
            return self._tls.encrypt(plaintext)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        while True:
            with self._lock:
                count = self._tls.decrypt(memoryview(buffer))
            if count or not self._feed():
                return count

    def _feed(self) -> int:
        received = self._connection.recv(io.DEFAULT_BUFFER_SIZE)
        with self._lock:
            self._tls.feed(received)
        return len(received)


class Channel:
    """JSON objects on a socket, one per line. Iteration ends when the other side closes it or becomes unreachable.

    Args:
        encrypted: the stream of `connection`, if that leaves this machine.
    """

    def __init__(self, connection: socket.socket, encrypted: Encrypted | None = None) -> None:
        self._connection = connection
        self._encrypted = encrypted
        self._sending = threading.Lock()
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                if hasattr(socket, option):
                    connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        self._messages = self._read()

    def __iter__(self) -> Iterator[dict[str, Any]]:
        return self._messages

    def receive(self) -> dict[str, Any]:
        """The next message; empty if there will be none."""
        return next(self._messages, {})

    def send(self, **message: Any) -> None:
        """Send `message`. A broken connection is left to the reader to notice."""
        line = json.dumps(message).encode() + b"\n"
        with self._sending, suppress(OSError):
            self._connection.sendall(self._encrypted.encrypt(line) if self._encrypted else line)

    def close(self) -> None:
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        self._connection.close()

    def _read(self) -> Iterator[dict[str, Any]]:
        with suppress(OSError, ValueError), self._open() as lines:
            while isinstance(message := json.loads(lines.readline(_LONGEST_MESSAGE)), dict):
                yield message

    def _open(self) -> io.BufferedReader:
        return io.BufferedReader(self._encrypted) if self._encrypted else self._connection.makefile("rb")
