"""The client side of a lab: start one, run programs on its hosts, inject faults, and stop it."""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from time import monotonic, sleep
from typing import Any

from shoal.cluster import Cluster, dump
from shoal.errors import LabGone, ShoalError, UserError
from shoal.simulation.lab.layout import Settings, addresses
from shoal.simulation.lab.namespaces import processes_in
from shoal.simulation.lab.script import Change
from shoal.utils import schema
from shoal.utils.deserialize import rebuilt
from shoal.utils.files import write_whole
from shoal.utils.imports import module_command

UP_SECONDS = 60.0
ORDER_SECONDS = 10.0
DOWN_SECONDS = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Lab:
    """A handle to a lab. Requests to a lab that has ended raise `LabGone`.

    Args:
        folder: holds the control socket, the hosts file and the switch's log.
        nets: host → path of its network namespace.
        addresses: host → IPv4 and IPv6 address.
    """

    name: str
    folder: Path
    pid: int
    user: str | None
    nets: Mapping[str, str]
    inodes: tuple[int, ...]
    addresses: Mapping[str, tuple[str, str]]
    priority: str
    notes: tuple[str, ...]

    @property
    def hosts(self) -> tuple[str, ...]:
        return tuple(self.nets)

    def command(self, host: str, program: Sequence[str]) -> list[str]:
        """The argument vector that runs `program` on `host`."""
        self._known(host)
        return module_command("shoal.simulation.lab.enter", str(self.folder), host, "--", *program)

    def change(self, change: Change) -> None:
        """Apply `change` now."""
        for _, place in change.hosts():
            self._known(place)
        self.order(do="change", change=change.order())

    def readdress(self, host: str) -> str:
        """Give the router of `host` another public address, as a provider may, and return it. Its mappings are lost."""
        self._known(host)
        return self.order(do="readdress", host=host)

    def play(self, changes: Sequence[Change], *, joining: Sequence[str] = ()) -> None:
        """Apply each of `changes` at its time, counted from now.

        Args:
            joining: the program to start on a host when it joins. The call returns once the last one has started.
        """
        began = monotonic()
        self.order(do="play", changes=[change.order() for change in changes])
        for change in changes if joining else ():
            if change.do == "join" and change.host is not None:
                sleep(max(0.0, began + change.at - monotonic()))
                subprocess.Popen(self.command(change.host, joining), stdin=subprocess.DEVNULL)

    def status(self) -> dict[str, Any]:
        """The output of `shoal lab status --json`: hosts, links, packet counts, and how late the switch has been."""
        return self.order(do="status")

    def alive(self) -> bool:
        """Whether the switch is running."""
        with contextlib.suppress(OSError):
            line = Path(f"/proc/{self.pid}/cmdline").read_bytes().split(b"\0")  # process IDs are reused
            return b"shoal.simulation.lab.switch" in line and str(self.folder).encode() in line
        return False

    def down(self) -> None:
        """Stop the lab and all processes on its hosts. Also cleans up after a lab whose switch has died."""
        with contextlib.suppress(ShoalError):
            self.order(do="down")
        until = monotonic() + DOWN_SECONDS
        while self.alive() and monotonic() < until:
            sleep(0.01)
        if self.alive():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        mark = f"SHOAL_LAB={self.name}".encode()
        for pid in processes_in(set(self.inodes)):  # if the switch is gone, an inode may be another namespace's
            with contextlib.suppress(OSError):
                if mark in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                    os.kill(pid, signal.SIGKILL)
        shutil.rmtree(self.folder, ignore_errors=True)

    def order(self, **asked: Any) -> Any:
        """Send one request to the switch and return its reply.

        Raises:
            LabGone: it does not answer.
            UserError: it refuses.
        """
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(ORDER_SECONDS)
                connection.connect(str(self.folder / "orders"))
                connection.sendall(json.dumps(asked).encode() + b"\n")
                with connection.makefile("rb") as answers:
                    answer = json.loads(answers.readline())
        except (OSError, ValueError) as error:
            raise LabGone(f"the lab {self.name!r} does not answer: {error}") from None
        if "error" in answer:
            raise UserError(**answer["error"])
        return answer["ok"]

    def _known(self, host: str) -> None:
        if host not in self.nets:
            raise UserError("no such host", value=host, hint=schema.nearest(host, list(self.nets)))


@contextmanager
def up(cluster: Cluster, settings: Settings | None = None, *, name: str | None = None) -> Iterator[Lab]:
    """Run a lab for the duration of the context. It also ends with this process, however that exits.

    Raises:
        UserError: this system cannot run a lab, or one with this name exists.
    """
    lab, process = _start(cluster, settings or Settings(), name, detached=False)
    with process:  # closes its input and waits for it
        try:
            yield lab
        finally:
            lab.down()


def start(cluster: Cluster, settings: Settings | None = None, *, name: str | None = None) -> Lab:
    """Start a lab that runs until `Lab.down` is called."""
    return _start(cluster, settings or Settings(), name, detached=True)[0]


def running() -> list[Lab]:
    """All labs of this user, sorted by name, including those whose switch has died."""
    found = []
    for folder in sorted(_root().iterdir()):
        with contextlib.suppress(OSError, ValueError, TypeError):
            found.append(_read(folder))
    return found


def find(name: str | None = None, cluster: Cluster | None = None) -> Lab:
    """The lab called `name`, or the only one there is.

    Raises:
        UserError: there is none, or several and no name; or it lacks a host of `cluster`.
    """
    labs = {lab.name: lab for lab in running() if lab.alive()}
    if not labs:
        raise UserError("no lab is up", hint="shoal lab up CLUSTER.toml")
    if name is None and len(labs) > 1:
        raise UserError(f"{len(labs)} labs are up", hint=f"say which with --lab: {', '.join(labs)}")
    name = name or next(iter(labs))
    if name not in labs:
        raise UserError("no such lab", value=name, hint=schema.nearest(name, list(labs)))
    found = labs[name]
    if absent := [host for host in (cluster.hosts if cluster else ()) if host not in found.nets]:
        hint = "start a lab with the job's cluster file"
        raise UserError(f"the lab {name!r} has no host {absent[0]!r}", hint=hint)
    return found


def _start(
    cluster: Cluster, settings: Settings, name: str | None, *, detached: bool
) -> tuple[Lab, subprocess.Popen[bytes]]:
    _require_linux()
    at = addresses(cluster)
    names = "".join(f"{address} {host}\n" for host, both in at.items() for address in both)
    # Only a process with one thread may make a user namespace, and numpy starts more when it is imported.
    environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
    folder = _fresh_folder(cluster.name, name)
    with contextlib.ExitStack() as undo:
        undo.callback(shutil.rmtree, folder, ignore_errors=True)
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n::1 localhost\n{names}", encoding="utf-8")
        with (folder / "log").open("wb") as log:
            process = subprocess.Popen(
                module_command("shoal.simulation.lab.switch", str(folder), *(["--detached"] if detached else [])),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
                bufsize=0,
                env=environment,
            )
        undo.callback(process.wait)
        undo.callback(process.kill)
        assert process.stdin is not None and process.stdout is not None
        with process.stdout as answers:
            process.stdin.write(json.dumps([dump(cluster), asdict(settings)]).encode() + b"\n")
            ready, _, _ = select.select([answers], (), (), UP_SECONDS)
            told = json.loads(answers.readline() or b"{}") if ready else {}
        if "error" in told:
            raise UserError(**told["error"])
        if "pid" not in told:
            said = (folder / "log").read_text(encoding="utf-8", errors="replace").strip().splitlines()
            raise LabGone(f"the lab did not come up: {said[-1] if said else 'its log is empty'}")
        write_whole(folder / "lab.json", json.dumps({"name": folder.name, "addresses": at, **told}))
        undo.pop_all()
    return _read(folder), process


def _read(folder: Path) -> Lab:
    told = json.loads((folder / "lab.json").read_text(encoding="utf-8"))
    return rebuilt(Lab, {**told, "folder": folder})


def _require_linux() -> None:
    if sys.platform != "linux":
        raise UserError("a lab needs Linux", value=sys.platform, hint="simulate the run instead (shoal simulate)")


def _root() -> Path:
    """The directory of this user's lab folders. Like the labs, its contents last until the next reboot."""
    _require_linux()
    base = os.environ.get("XDG_RUNTIME_DIR")
    root = Path(base) / "shoal-labs" if base else Path(tempfile.gettempdir()) / f"shoal-labs-{os.getuid()}"
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    if root.stat().st_uid != os.getuid():
        raise UserError("this folder belongs to another user", value=str(root), hint="set XDG_RUNTIME_DIR")
    return root


def _fresh_folder(cluster: str, name: str | None) -> Path:
    """A new folder; its name is the lab's. Without a `name` the cluster's is used, with a number if it is taken."""
    root = _root()
    number = 1
    while True:
        folder = root / (name or (cluster if number == 1 else f"{cluster}-{number}"))
        try:
            folder.mkdir()
            return folder
        except FileExistsError:
            if (folder / "lab.json").exists() and not (old := _read(folder)).alive():
                old.down()
                continue
            if name is not None:
                hint = f"shoal lab down {name}, or another --name"
                raise UserError("there is a lab of this name", value=name, hint=hint) from None
            number += 1
