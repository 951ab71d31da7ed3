"""Errors that a user or a peer can cause. ``docs/troubleshooting.md`` explains their codes.

Any other exception that escapes is a bug in Shoal or in the model's own code.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager


class ShoalError(Exception):
    """Base class of expected errors. `code` is stable and documented; a command exits with `exit_status`."""

    code: str = "error"
    exit_status: int = 1

    def report(self) -> str:
        """The message as a command prints it, with one line for each problem."""
        return " ".join(str(self).split())


class Notice(UserWarning):
    """A one-line warning for the user."""


class UserError(ShoalError):
    """A file, key or option is invalid.

    Args:
        problem: what is wrong, as one sentence without a full stop.
        hint: how to fix it.
        file: path of the file, if the problem is in a file.
        key: dotted key inside the file (``"run.steps"``).
        value: the offending value, shown with `repr`.
        line: line number in `file`, if known.
    """

    code = "user"
    exit_status = 2

    def __init__(
        self,
        problem: str,
        *,
        hint: str = "",
        file: str | None = None,
        key: str | None = None,
        value: object = None,
        line: int | None = None,
    ) -> None:
        self.problem, self.hint, self.file, self.key, self.value, self.line = problem, hint, file, key, value, line
        where = file or ""
        if line is not None:
            where = f"{where}:{line}" if where else f"line {line}"
        parts = [where, key or "", problem if value is None else f"{problem}, got {value!r}"]
        text = ": ".join(part for part in parts if part)
        super().__init__(f"{text}; {hint}" if hint else text)


FINISHED = "has finished"
"""Part of `PeerError.why` for a peer whose program has returned normally."""
LACKS_MEMBERS = "waiting for members"
"""Begins the reason why a pool can neither train nor answer until a member joins it."""


class PeerError(ShoalError):
    """Communication with `peer` failed. `step` is the training step at which the failure was noticed."""

    code = "peer"
    exit_status = 3

    def __init__(self, peer: str, step: int, why: str) -> None:
        self.peer, self.step, self.why = peer, step, why
        super().__init__(f"peer {peer!r} at step {step}: {why}")

    def __reduce__(self) -> tuple[type[PeerError], tuple[str, int, str]]:
        return type(self), (self.peer, self.step, self.why)


class PeerLost(PeerError):
    """The peer closed its connection, stayed silent past the deadline, or reported its own failure."""

    code = "peer-lost"


class BadMessage(PeerError):
    """The peer sent an unusable message: a wrong shape or dtype, NaN, or another model's parameters."""

    code = "bad-message"


class Late(PeerError):
    """The peer is alive, but an expected message did not arrive before the deadline."""

    code = "late"


class NotAdmitted(Exception):
    """No present member of an elastic run has its state. The worker answers this with `World.rejoin`."""


class LabGone(ShoalError):
    """The process that emulates a lab's network has exited or does not respond."""

    code = "lab-gone"
    exit_status = 3


class Deadlock(ShoalError):
    """A simulation has no runnable task and no pending timer. The message lists what each worker is waiting for."""

    code = "deadlock"


class Race(ShoalError):
    """A tensor changed while it was being sent, or a parameter bucket had two writers."""

    code = "race"


class Diverged(ShoalError):
    """Gradients or parameters were NaN or infinite, or the loss kept spiking, and no return has helped."""

    code = "diverged"
    exit_status = 4


@contextmanager
def explaining_a_full_disk() -> Iterator[None]:
    """Any write may find the disk full, which is no defect."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        file = None if error.filename is None else str(error.filename)
        hint = "free some disk space, and repeat the command"
        raise UserError(f"cannot write: {error.strerror}", file=file, hint=hint) from None
