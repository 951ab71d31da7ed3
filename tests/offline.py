"""A network of its own for tests that listen with an engine: it has loopback and no way out.

The engine looks for a home router by itself, with a packet to the whole local network. Where the system lets us, nobody
hears it::

    from offline import offline

    @pytest.fixture(autouse=True)
    def _offline():
        with offline():
            yield

Subprocesses that are started meanwhile are in it, too. Programs of forks.py are not: they must enter it themselves.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

import pytest

import forks

CLONE_NEWNET, _SIOCSIFFLAGS, _IFF_UP = 0x40000000, 0x8914, 1
_ours: int | None = None  # one for the whole process: the engine's threads stay where they have begun


@contextmanager
def offline() -> Iterator[bool]:
    """While it is entered, this thread has no way out; yields whether that is so."""
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "unshare"):
        yield False
        return
    forks.start()  # inside, it would cut off the processes of all later tests
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        inside = _enter(libc)
        try:
            yield inside
        finally:
            if inside and libc.setns(home, CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "cannot leave the network of the test")
    finally:
        os.close(home)


def stay_offline() -> bool:
    """Leave this thread without a way out for good; returns whether that is so. If the process of forks.py is started
    afterwards, its programs have none either."""
    libc = ctypes.CDLL(None, use_errno=True)
    return hasattr(libc, "unshare") and _enter(libc)


def unavailable(reason: str) -> NoReturn:
    """Skip a test that needs network namespaces where there are none. In CI (``CI=true``) it fails instead."""
    if os.environ.get("CI", "").lower() == "true":
        pytest.fail(f"required in CI: {reason}", pytrace=False)
    pytest.skip(reason)


def _enter(libc: ctypes.CDLL) -> bool:
    global _ours  # noqa: PLW0603
    if _ours is not None:
        return not libc.setns(_ours, CLONE_NEWNET)
    if libc.unshare(CLONE_NEWNET):
        return False
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", _IFF_UP))
    _ours = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    return True
