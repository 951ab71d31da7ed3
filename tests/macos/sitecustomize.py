"""Takes from a Linux process what macOS lacks, and tells Shoal's modules that it is macOS.

Python runs this file at start-up if its folder is on ``PYTHONPATH``, so it also reaches the workers. Other packages
keep the true platform, since their compiled parts are Linux's. ``WITHOUT_LINUX`` names a file to which each process
that it has changed appends a line.
"""

from __future__ import annotations

import builtins
import ctypes
import errno
import mmap
import os
import select
import selectors
import signal
import socket
import sys
from typing import Any

MISSING = {
    os: "sched_getaffinity sched_setaffinity posix_fallocate posix_fadvise pidfd_open memfd_create eventfd fdatasync"
    " pipe2 splice copy_file_range getxattr setxattr O_TMPFILE O_DIRECT O_PATH O_NOATIME",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo SIGRTMIN SIGPWR",
    socket: "TCP_KEEPIDLE TCP_QUICKACK TCP_CORK TCP_USER_TIMEOUT TCP_INFO TCP_CONGESTION SO_BINDTODEVICE SO_PEERCRED"
    " SO_MARK MSG_MORE MSG_ERRQUEUE AF_NETLINK AF_PACKET",
    mmap: "MADV_HUGEPAGE MADV_DONTFORK MADV_REMOVE MAP_POPULATE",
    select: "epoll",
}
GLIBC_ONLY = {"prctl", "malloc_trim", "mallopt", "adjtimex", "setns", "unshare"}
LINUX_FOLDERS = ("/proc", "/sys", "/dev/shm")


class _Sys:
    """`sys` as Shoal's modules see it."""

    platform = "darwin"

    def __getattr__(self, name: str) -> Any:
        return getattr(sys, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(sys, name, value)


class _Library(ctypes.CDLL):
    def __getattr__(self, name: str) -> Any:
        if name in GLIBC_ONLY:
            raise AttributeError(name)
        return super().__getattr__(name)


def _refuse_linux_path(path: object) -> None:
    if isinstance(path, str | os.PathLike) and f"{path}/".startswith(tuple(f"{each}/" for each in LINUX_FOLDERS)):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        _refuse_linux_path(args[0])
    elif event == "os.fork":
        raise OSError("a process that has used Metal cannot fork")
    elif event in ("socket.bind", "socket.connect") and args[1][:1] in ("\0", b"\0"):
        raise OSError("there are no abstract sockets")
    elif event == "socket.__new__" and args[2] == socket.SOCK_SEQPACKET:
        raise OSError(errno.EPROTONOSUPPORT, os.strerror(errno.EPROTONOSUPPORT))


def _without_linux_paths(function: Any) -> Any:
    def checked(path: Any, *args: Any, **kwargs: Any) -> Any:
        _refuse_linux_path(path)
        return function(path, *args, **kwargs)

    return checked


def _confstr(name: str | int, real: Any = os.confstr) -> str | None:
    if str(name).startswith("CS_GNU_"):
        raise ValueError("unrecognized configuration name")
    return real(name)


def _import(name: str, names: Any = None, *args: Any, real: Any = builtins.__import__, **kwargs: Any) -> Any:
    by_shoal = name == "sys" and names and str(names.get("__package__")).partition(".")[0] == "shoal"
    return _Sys() if by_shoal else real(name, names, *args, **kwargs)


def install() -> None:
    import psutil  # noqa: F401 - its build for Linux cannot be imported afterwards

    for module, names in MISSING.items():
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count  # as where there is no sched_getaffinity
    selectors.DefaultSelector = selectors.PollSelector
    ctypes.CDLL = _Library
    os.confstr = _confstr
    os.stat, os.readlink = _without_linux_paths(os.stat), _without_linux_paths(os.readlink)
    sys.addaudithook(_audit)
    builtins.__import__ = lambda name, globals=None, *args, **kwargs: _import(name, globals, *args, **kwargs)
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "shoal" and vars(module).get("sys") is sys:
            vars(module)["sys"] = _Sys()
    with open(os.environ["WITHOUT_LINUX"], "a") as file:
        file.write(f"{os.getpid()}\n")


install()
