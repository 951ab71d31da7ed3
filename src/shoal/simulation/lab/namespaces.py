"""Network namespaces and TUN devices, created with system calls.

The namespaces are anonymous: one lives only as long as a process in it or a descriptor of it, so a crash cannot leave
it behind. Without root they are created inside a user namespace, if the system allows that.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from shoal.errors import UserError

DEVICE = "lab0"
"""The interface of every host."""

_MS_REC, _MS_PRIVATE, _MS_BIND = 0x4000, 0x40000, 0x1000
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
_TUN = "/dev/net/tun"


@dataclass(frozen=True, slots=True)
class Namespace:
    """One host's network. `net` keeps the namespace alive, `tun` is the other end of its interface."""

    net: int
    tun: int

    @property
    def inode(self) -> int:
        """Identifies this namespace in ``/proc/PID/ns/net``."""
        return os.fstat(self.net).st_ino

    def close(self) -> None:
        os.close(self.tun)
        os.close(self.net)


def become_able() -> bool:
    """Gain the right to create network namespaces, and return whether that needed a user namespace.

    Call it before the first thread.

    Raises:
        UserError: the system allows neither.
    """
    try:
        with suppress(PermissionError), _left_again():
            os.unshare(os.CLONE_NEWNET)
            return False
        own_user_namespace()
        with _left_again():
            os.unshare(os.CLONE_NEWNET)
            return True
    except OSError as error:
        raise _refused(error) from None


def own_user_namespace() -> None:
    """Become root in a new user namespace, which gives no privileges outside it.

    Raises:
        OSError: the system does not allow it.
    """
    uid, gid = os.getuid(), os.getgid()
    os.unshare(os.CLONE_NEWUSER)
    with suppress(OSError):
        Path("/proc/self/setgroups").write_text("deny", encoding="ascii")
    Path("/proc/self/uid_map").write_text(f"0 {uid} 1", encoding="ascii")
    Path("/proc/self/gid_map").write_text(f"0 {gid} 1", encoding="ascii")


def _refused(error: OSError) -> UserError:
    return UserError(
        f"this system does not allow creating network namespaces: {error.strerror}",
        hint="run as root, or allow user namespaces (sysctl user.max_user_namespaces, kernel.unprivileged_userns_clone,"
        " kernel.apparmor_restrict_unprivileged_userns=0); in a container: --cap-add SYS_ADMIN --cap-add NET_ADMIN",
    )


def make(commands: Sequence[str], sysctls: Sequence[tuple[str, str]]) -> tuple[Namespace, list[str]]:
    """A new namespace with a TUN device called `DEVICE`, set up by `commands` of ``ip -batch``.

    Args:
        sysctls: (path under ``/proc/sys/net``, value); those that cannot be set are returned.

    Raises:
        UserError: the system refuses; gives the reason.
    """
    with _left_again(), ExitStack() as undo:
        os.unshare(os.CLONE_NEWNET)
        net = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        undo.callback(os.close, net)
        tun = _open_tun()
        undo.callback(os.close, tun)
        ip(commands)
        failed = [path for path, value in sysctls if not _set(path, value)]
        undo.pop_all()
        return Namespace(net, tun), failed


def change(namespace: Namespace, commands: Sequence[str]) -> None:
    """Run `commands` of ``ip -batch`` in `namespace`."""
    with _left_again():
        os.setns(namespace.net, os.CLONE_NEWNET)
        ip(commands)


def ip(commands: Sequence[str]) -> None:
    """Run `commands` of ``ip -batch`` in this thread's namespace."""
    try:
        done = subprocess.run(
            ["ip", "-batch", "-"],
            input="\n".join(commands) + "\n",
            text=True,
            capture_output=True,
            timeout=60,
            check=False,
        )
    except FileNotFoundError:
        raise UserError("the command ip was not found", hint="install the package iproute2") from None
    if done.returncode:
        raise UserError(f"ip refuses to set up a namespace: {' '.join(done.stderr.split())}")


def enter(net: str, *, user: str | None = None) -> None:
    """Move this process, which has one thread, to the namespaces at these paths.

    Raises:
        OSError: the namespaces are gone, or this process lacks permission.
    """
    for path, kind in ((user, os.CLONE_NEWUSER), (net, os.CLONE_NEWNET)):
        if path is not None:
            with open(path, "rb") as namespace:
                os.setns(namespace.fileno(), kind)
    if os.stat(net).st_ino != os.stat("/proc/self/ns/net").st_ino:
        raise OSError(errno.ENOENT, "closed while entering")


def call_host(name: str, hosts_file: str) -> None:
    """Set the host name and mount `hosts_file` as /etc/hosts for this process and its children, if permitted."""
    with suppress(OSError):
        os.unshare(os.CLONE_NEWUTS | os.CLONE_NEWNS)
        _call("mount", None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None)
        _call("mount", hosts_file.encode(), b"/etc/hosts", None, ctypes.c_ulong(_MS_BIND), None)
        _call("sethostname", name.encode(), len(name.encode()))


def processes_in(inodes: set[int]) -> list[int]:
    """The processes, other than this one, that live in one of these network namespaces."""
    found = []
    for entry in os.listdir("/proc"):
        with suppress(OSError):
            if entry.isdigit() and int(entry) != os.getpid() and os.stat(f"/proc/{entry}/ns/net").st_ino in inodes:
                found.append(int(entry))
    return found


def kill_all(inodes: set[int], number: int) -> int:
    """Send a signal to every process in these network namespaces, and return their number."""
    pids = processes_in(inodes)
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
    return len(pids)


@contextmanager
def _left_again() -> Iterator[None]:
    """Return to the current network namespace on exit. From a user namespace the system's own one cannot be
    re-entered; nothing here needs that."""
    with open("/proc/thread-self/ns/net", "rb") as home:
        try:
            yield
        finally:
            with suppress(PermissionError):
                os.setns(home.fileno(), os.CLONE_NEWNET)


def _open_tun() -> int:
    import fcntl  # does not exist on every platform

    try:
        tun = os.open(_TUN, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        hint = {
            errno.ENOENT: "modprobe tun; in a container: --device /dev/net/tun",
            errno.EACCES: f"run as root, or allow all users to open it: chmod 666 {_TUN}",
        }.get(error.errno or 0, "in a container: --device /dev/net/tun --cap-add NET_ADMIN")
        raise UserError(f"cannot open {_TUN}: {error.strerror}", hint=hint) from None
    try:
        fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
    except OSError as error:
        os.close(tun)
        raise UserError(f"cannot make a TUN device: {error.strerror}", hint="run as root") from None
    return tun


def _set(path: str, value: str) -> bool:
    try:
        Path("/proc/sys/net", path).write_text(value, encoding="ascii")
    except OSError:
        return False
    return True


def _call(name: str, *arguments: object) -> None:
    """Call a function of the C library; raises what it reports."""
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
