"""The calls that differ between POSIX systems and Windows: files, locks, processes, sleep, signals and sockets.

Other modules use only what all systems have, except for those that are optional on Linux, such as the fork server.
Libraries are imported on first use, because every command imports this module.
"""

from __future__ import annotations

import ctypes
import io
import math
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypedDict, cast

if sys.platform != "win32":
    import fcntl
    import resource

if TYPE_CHECKING:
    import asyncio

IS_WINDOWS = sys.platform == "win32"
KILLED = 128 + signal.SIGINT if sys.platform == "win32" else -signal.SIGKILL
"""The exit status of a process that `kill_group` has ended."""
REPLACE_S = 5.0
LOCK_S = 600.0
"""How long Windows waits for a file's readers to close it, and for a lock."""
KEEP_AWAKE = "SHOAL_KEEP_AWAKE"
_ES_CONTINUOUS = 0x8000_0000
_ES_SYSTEM_REQUIRED = 0x1
_RELEASE_S = 1.0
_BELOW_HOME = {"cache": ".cache", "config": ".config", "state": ".local/state"}
_SEEKING = threading.Lock()


def prepare_process() -> None:
    """Give one of Shoal's own processes on Windows UTF-8 output."""
    if not IS_WINDOWS:
        return
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and "PYTHONIOENCODING" not in os.environ:
            stream.reconfigure(encoding="utf-8", errors="replace")


def is_wsl() -> bool:
    """Whether this is Linux within Windows."""
    return sys.platform == "linux" and "microsoft" in os.uname().release.lower()


def libc() -> Any:
    """The C library; None on Windows."""
    return None if IS_WINDOWS else ctypes.CDLL(None)


# ------------------------------------------------------------------------------------------------- folders and files


def user_folder(kind: Literal["cache", "config", "state"]) -> Path:
    """Shoal's folder in ``$XDG_KIND_HOME``, or else in that variable's default, or in Windows' local app data."""
    if home := os.environ.get(f"XDG_{kind.upper()}_HOME"):
        return Path(home) / "shoal"
    if IS_WINDOWS:
        import platformdirs

        return platformdirs.user_data_path("shoal", appauthor=False) / kind
    return Path.home() / _BELOW_HOME[kind] / "shoal"


def is_own(path: Path) -> bool:
    """Whether `path` belongs to this user, as far as the system tells."""
    return sys.platform == "win32" or path.stat().st_uid == os.getuid()


def is_private(path: Path) -> bool:
    """Whether its mode keeps other users out. Windows has access lists instead, which a profile's files inherit."""
    return not path.stat().st_mode & 0o077 or IS_WINDOWS


@contextmanager
def locked(path: Path, *, wait: bool = False) -> Iterator[bool]:
    """Lock a folder or file exclusively, and yield whether that succeeded. The lock ends with the process, and follows
    a file from ``.NAME`` to ``NAME``. Always succeeds on a file system without locks.

    Raises:
        OSError: `path` cannot be opened.
    """
    if sys.platform == "win32":
        yield from _locked_by_file(path, wait)
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        acquired = True
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        except OSError as error:
            acquired = not isinstance(error, BlockingIOError)
        yield acquired
    finally:
        os.close(descriptor)


def _locked_by_file(path: Path, wait: bool) -> Iterator[bool]:
    import filelock

    path.stat()  # the library would create a missing folder
    file = path / ".lock" if path.is_dir() else path.with_name(f".{path.name.removeprefix('.')}.lock")
    lock = filelock.FileLock(file, thread_local=False)
    acquired = True
    try:
        lock.acquire(timeout=LOCK_S if wait else 0)
    except filelock.Timeout:
        if wait:
            raise
        acquired = False
    except PermissionError:
        pass  # nobody can work in a read-only folder
    try:
        yield acquired
    finally:
        lock.release()


def sync(path: Path) -> None:
    """``fsync`` a file's content, or a folder's entries."""
    if IS_WINDOWS and path.is_dir():
        return
    descriptor = os.open(path, os.O_RDWR if IS_WINDOWS else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def rename(source: Path, target: Path) -> None:
    """Replace `target` atomically. Windows refuses while either is open, if only in a virus scanner."""
    until = time.monotonic() + REPLACE_S
    while IS_WINDOWS and time.monotonic() < until:
        with suppress(PermissionError):
            source.replace(target)
            return
        time.sleep(0.01)
    source.replace(target)


def link(target: Path, path: Path) -> None:
    """Make `path` a link to the file `target`. On Windows it is a hard link, since others need a privilege."""
    if IS_WINDOWS:
        os.link(target.resolve(), path)
    else:
        path.symlink_to(target)


def read_at(descriptor: int, nbytes: int, offset: int) -> bytes:
    if sys.platform != "win32":
        return os.pread(descriptor, nbytes, offset)
    with _SEEKING:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, nbytes)


def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    """Returns the number of bytes written."""
    if sys.platform != "win32":
        return os.pwrite(descriptor, data, offset)
    with _SEEKING:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, data)


# --------------------------------------------------------------------------------------------------------- processes


def quoted(word: str) -> str:
    """`word` as it is typed into this system's shell. Double quotes suit both of Windows' shells, unless they would
    expand a part of it; then it is quoted for PowerShell."""
    if not IS_WINDOWS:
        return shlex.quote(word)
    if re.fullmatch(r"[\w+=:./\\-]+", word):
        return word
    return "'" + word.replace("'", "''") + "'" if re.search(r'["$`%]|\\$', word) else f'"{word}"'


def command_line(words: Iterable[str]) -> str:
    return " ".join(map(quoted, words))


class Grouping(TypedDict, total=False):
    creationflags: int
    start_new_session: bool


def own_group() -> Grouping:
    """Arguments of `subprocess.Popen` for a process that the terminal's Ctrl-C does not reach."""
    if sys.platform == "win32":
        return {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    return {"start_new_session": True}


def interrupt_self() -> None:
    """Act as if Ctrl-C had been pressed. Any thread may call it."""
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGINT)
    else:
        os.kill(os.getpid(), signal.SIGINT)  # unlike raise_signal, it also ends a blocking call of the main thread


def terminate(pid: int, stdin: Any) -> None:
    """Send SIGTERM to a worker. Windows cannot, so there it gets a byte on `stdin`, and raises the signal itself."""
    if IS_WINDOWS:
        with suppress(OSError):  # it has exited
            stdin.write(b"\n")
    else:
        os.kill(pid, signal.SIGTERM)


def kill_group(pid: int) -> None:
    """Kill a process in its `own_group`, with the processes that it has started."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)
        return
    import psutil

    with suppress(psutil.Error):
        for process in (*psutil.Process(pid).children(recursive=True), psutil.Process(pid)):
            with suppress(OSError):
                os.kill(process.pid, KILLED)  # the number becomes its exit status


def has_exited(process: Any) -> bool:
    """Whether a child has exited. It is left unreaped, so that its ID is not reused, if the system allows that."""
    if sys.platform == "win32":
        return process.poll() is not None
    return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def resident_bytes(*, peak: bool = False) -> int:
    """This process's resident memory; 0 if the system does not report it. macOS always gives the peak."""
    if sys.platform == "win32":
        import psutil

        memory = psutil.Process().memory_info()
        return memory.peak_wset if peak else memory.rss
    if sys.platform == "darwin":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with suppress(OSError, ValueError, IndexError, StopIteration):
        lines = Path("/proc/self/status").read_text(encoding="ascii", errors="replace").splitlines()
        return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:" if peak else "VmRSS:"))
    return 0


def main_memory_bytes() -> float:
    if sys.platform == "win32":
        import psutil

        return float(psutil.virtual_memory().total)
    return float(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))


def limit(name: Literal["DATA", "NOFILE"]) -> float:
    """This process's soft ``ulimit``; infinite without one."""
    if sys.platform == "win32":
        return math.inf
    soft = resource.getrlimit(getattr(resource, f"RLIMIT_{name}"))[0]
    return math.inf if soft == resource.RLIM_INFINITY else soft


# ------------------------------------------------------------------------------------------------------------- sleep


@contextmanager
def awake(reason: str) -> Iterator[None]:
    """Inhibit idle sleep until the block or this process ends, if the system can and `KEEP_AWAKE` is not ``0``."""
    with ExitStack() as stack:
        if os.environ.get(KEEP_AWAKE) != "0":
            with suppress(OSError):  # the system's program is missing
                stack.enter_context(_awake_on_windows() if IS_WINDOWS else _awake_by_program(reason))
        yield


@contextmanager
def _awake_on_windows() -> Iterator[None]:
    set_state = cast(Any, ctypes).windll.kernel32.SetThreadExecutionState
    set_state(ctypes.c_uint32(_ES_CONTINUOUS | _ES_SYSTEM_REQUIRED))
    try:
        yield
    finally:
        set_state(ctypes.c_uint32(_ES_CONTINUOUS))


@contextmanager
def _awake_by_program(reason: str) -> Iterator[None]:
    """The inhibitor lasts while its ``cat`` does, which ends with its input, and so with this process."""
    if (inhibitor := _sleep_inhibitor(reason)) is None:
        yield
        return
    silence = subprocess.DEVNULL
    process = subprocess.Popen(
        [*inhibitor, "cat"], stdin=subprocess.PIPE, stdout=silence, stderr=silence, **own_group()
    )
    try:
        yield
    finally:
        kill_group(process.pid)
        with suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=_RELEASE_S)


def _sleep_inhibitor(reason: str) -> list[str] | None:
    """A command that runs its further arguments. None on Linux without a desktop."""
    if sys.platform == "darwin":
        return ["caffeinate", "-i"]
    desktop = os.environ.get("XDG_CURRENT_DESKTOP", "")
    if "GNOME" in desktop.upper():  # it has an idle timer of its own
        return ["gnome-session-inhibit", "--app-id", "Shoal", "--reason", reason, "--inhibit", "suspend"]
    return ["systemd-inhibit", "--what=idle", "--who=Shoal", f"--why={reason}"] if desktop else None


# ----------------------------------------------------------------------------------------------- signals and sockets


def signals(*names: str) -> tuple[signal.Signals, ...]:
    """Those of the named signals that this system has."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


@contextmanager
def blocked(numbers: Iterable[int]) -> Iterator[None]:
    """Processes that this thread starts meanwhile do not receive these signals until they `unblock` them."""
    if sys.platform == "win32":
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def unblock(numbers: Iterable[int]) -> None:
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)


def on_signal(loop: asyncio.AbstractEventLoop, number: int, handler: Callable[[], object]) -> None:
    """Have `loop`, which is the system's default kind and in the main thread, call `handler` for this signal."""
    if IS_WINDOWS:
        signal.signal(number, lambda *_: loop.call_soon_threadsafe(handler))
    else:
        loop.add_signal_handler(number, handler)


def runner() -> asyncio.Runner:
    """An `asyncio.Runner` whose loop can watch sockets, which the default one of Windows cannot."""
    import asyncio

    return asyncio.Runner(loop_factory=asyncio.SelectorEventLoop if IS_WINDOWS else None)


def allow_rebinding(sock: socket.socket) -> None:
    """Let `sock` take a port that has just been closed. Windows does anyway; there the option takes an open one."""
    if not IS_WINDOWS:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def send_parts(sock: socket.socket, parts: Sequence[memoryview]) -> int:
    """Send a prefix of the concatenated `parts` without copying them, and return its length."""
    return sock.send(parts[0]) if sys.platform == "win32" else sock.sendmsg(parts)


def limit_unsent(connection: socket.socket, unsent_bytes: int) -> None:
    """Have the kernel queue only about `unsent_bytes` ahead of the link. A no-op on Windows."""
    on_linux = 25 if sys.platform == "linux" else None  # conda's Python is built with headers that lack the name
    if (option := getattr(socket, "TCP_NOTSENT_LOWAT", on_linux)) is not None:
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, option, unsent_bytes)
