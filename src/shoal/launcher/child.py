"""The launcher as a child of a Python program: ``python -m shoal.launcher.child lines|status``.

Standard input has a `LaunchSpec` on its first line. Each later byte acts as Ctrl-C, and so does its end, so that a run
is saved when its caller dies. Standard error has the text that a command would print; with ``status`` it has no lines
for steps. Standard output has one JSON object per line, with one of these keys:

* ``report``: as a line of ``--json``, or ``{"kind": "notice", "text": …}``.
* ``folder``: the run's, when its workers start.
* ``status``: ``step``, ``steps``, ``activity`` and ``time_left_s``, for a progress bar.
* ``error``: what ended the launch; see `error_from`.
"""

from __future__ import annotations

import base64
import os
import pickle
import signal
import sys
import threading
import traceback
import warnings
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, BinaryIO

from shoal.devices import heap
from shoal.errors import Notice, ShoalError, UserError, explaining_a_full_disk
from shoal.utils import system
from shoal.utils.imports import own_lines
from shoal.utils.signals import exit_on_second_interrupt
from shoal.utils.terminal import echo

if TYPE_CHECKING:
    from shoal.analysis.report import Progress
    from shoal.launcher.events import Event
    from shoal.launcher.spec import LaunchSpec

LINES = "lines"
STATUS = "status"
_DETAILS = ("problem", "hint", "file", "key", "line")
"""Those attributes of a `UserError` that reach the caller."""


def encode(spec: LaunchSpec) -> bytes:
    return base64.b64encode(pickle.dumps(spec)) + b"\n"


def error_from(fields: Mapping[str, Any]) -> ShoalError:
    """An error with this ``text``, ``code`` and ``exit_status``, and with the details of a `UserError`."""
    kind = UserError if fields["exit_status"] == UserError.exit_status else ShoalError
    error = kind(fields["text"])
    vars(error).update({name: value for name, value in fields.items() if name not in ("text", "type")})
    return error


def _fields_of(error: Exception) -> dict[str, Any]:
    if not isinstance(error, ShoalError):
        return {"text": f"{type(error).__name__}: {error}", "code": "crash", "exit_status": 1}
    details = {name: getattr(error, name) for name in _DETAILS} if isinstance(error, UserError) else {}
    text = error.report()
    return {"text": text, "type": type(error).__name__, "code": error.code, "exit_status": error.exit_status, **details}


class _Caller:
    """The pipes to the calling program. They are taken from the standard streams, where user code may print."""

    def __init__(self) -> None:
        self._requests: BinaryIO = os.fdopen(os.dup(0), "rb", buffering=0)
        self._messages: BinaryIO = os.fdopen(os.dup(1), "wb")
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)
        self._lock = threading.Lock()
        self._progress: Progress | None = None
        self._notices = set[str]()
        self._launcher = os.getpid()
        self._show_other_warning = warnings.showwarning

    def read_spec(self) -> LaunchSpec:
        return pickle.loads(base64.b64decode(self._requests.readline()))

    def follow_requests(self) -> None:
        requests = 0
        while self._requests.read(1):
            requests += 1
            system.interrupt_self()
        nowhere = os.open(os.devnull, os.O_WRONLY)
        for descriptor in (1, 2, self._messages.fileno()):
            os.dup2(nowhere, descriptor)
        if not requests:
            system.interrupt_self()

    def send(self, **message: Any) -> None:
        from shoal.utils.text import to_json

        with self._lock, suppress(OSError):  # the caller has died
            self._messages.write(f"{to_json(message)}\n".encode())
            self._messages.flush()

    def emit(self, event: Event) -> None:
        from shoal.launcher import events

        if isinstance(event, events.AttemptBegan):
            self._progress = event.progress
            self.send(folder=str(event.folder.resolve()))
        if (report := events.json_of(event)) is not None:
            self.send(report=report)
        if isinstance(event, events.Reported) and (progress := self._progress) is not None:
            position = {"step": progress.steps_done, "steps": progress.steps}
            self.send(status={**position, "activity": progress.activity, "time_left_s": progress.time_left})

    def show_warning(self, message: Warning | str, category: type[Warning], *place: Any) -> None:
        """Each notice is shown once. A forked worker inherits this function, and must write to its own log."""
        if not issubclass(category, Notice) or os.getpid() != self._launcher:
            self._show_other_warning(message, category, *place)
        elif (text := str(message)) not in self._notices:
            self._notices.add(text)
            echo(f"shoal: {text}", err=True)
            self.send(report={"kind": "notice", "text": text})


def _serve(caller: _Caller, *, shows_steps: bool) -> int:
    from shoal.launcher.launch import launch
    from shoal.launcher.terminal import Terminal

    spec = caller.read_spec()
    threading.Thread(target=caller.follow_requests, name="requests", daemon=True).start()
    with explaining_a_full_disk(), Terminal(shows_steps=shows_steps) as terminal:

        def emit(event: Event) -> None:
            terminal(event)
            caller.emit(event)

        return launch(spec, emit)


def main(display: str) -> int:
    """Returns the exit status of the launch."""
    system.prepare_process()
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    heap.restart_without_thread_caches()
    heap.reserve_less()
    sys.path.append(os.getcwd())  # a job's modules may be in the working folder
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a notebook's kernel may have ignored it
    caller = _Caller()
    warnings.showwarning = caller.show_warning  # pyright: ignore[reportAttributeAccessIssue]
    try:
        with exit_on_second_interrupt():
            return _serve(caller, shows_steps=display == LINES)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except Exception as error:
        details = own_lines(error) if isinstance(error, ShoalError) else traceback.format_exc().splitlines()
        echo("".join(f"{line}\n" for line in details), err=True, nl=False)
        fields = _fields_of(error)
        caller.send(error=fields)
        return fields["exit_status"]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
