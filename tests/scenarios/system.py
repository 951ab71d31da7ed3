"""What the tester needs from Linux: namespaces, small disks and process trees."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import signal
import socket
import struct
from contextlib import suppress
from pathlib import Path

_NEW_MOUNTS = 0x20000
_NEW_HOST_NAME = 0x4000000
_NEW_NETWORK = 0x40000000
_RECURSIVELY_PRIVATE = 0x44000
_SET_FLAGS = 0x8914
_UP = 1
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, what: str) -> None:
    if result:
        raise OSError(ctypes.get_errno(), f"cannot {what}: {os.strerror(ctypes.get_errno())}")


def isolate() -> None:
    """Give this process mounts of its own, and a network that has only loopback: iroh would look for a router."""
    _check(_libc.unshare(_NEW_MOUNTS | _NEW_NETWORK), "create namespaces")
    _check(_libc.mount(None, b"/", None, _RECURSIVELY_PRIVATE, None), "make the mounts private")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(any_socket, _SET_FLAGS, struct.pack("16sh14x", b"lo", _UP))


def can_isolate() -> bool:
    if (pid := os.fork()) == 0:
        try:
            isolate()
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(pid, 0)[1] == 0


def set_host_name(name: str) -> None:
    """For this process and its descendants only."""
    _check(_libc.unshare(_NEW_HOST_NAME), "create a namespace")
    socket.sethostname(name)


def mount_disk(folder: Path, megabytes: int) -> None:
    folder.mkdir(parents=True)
    _check(_libc.mount(b"tmpfs", bytes(folder), b"tmpfs", 0, f"size={megabytes}m".encode()), "mount a tmpfs")


def fill_disk(ballast: Path) -> None:
    """Extend the file `ballast` until its disk has no free block."""
    with ballast.open("ab", buffering=0) as file:
        try:
            while True:
                file.write(bytes(1 << 18))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise


def descendants(pid: int) -> list[int]:
    children = list[int]()
    with suppress(OSError):  # it has ended
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                children += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return [process for child in children for process in (child, *descendants(child))]


def signal_all(processes: list[int], number: int) -> None:
    for pid in processes:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def end_descendants() -> None:
    """Kill and reap all, so that their CPU time counts as this process's children's."""
    while processes := descendants(os.getpid()):
        signal_all(processes, signal.SIGKILL)
        with suppress(ChildProcessError):
            os.wait()
