"""Messages from a worker process to its launcher: reports, and its outcome or failure, as JSON lines on a pipe."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

from shoal.devices.gpu import is_out_of_memory
from shoal.errors import PeerError, ShoalError
from shoal.runtime.worker import Outcome, Report

OUT_OF_MEMORY = "memory"


class PlanTooLarge(Exception):
    """A GPU ran out of memory, with the message `text`, under a plan that needs `planned_bytes` of it."""

    def __init__(self, text: str, planned_bytes: float) -> None:
        super().__init__(text)
        self.planned_bytes = planned_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """Why a worker did not end with an outcome.

    Args:
        peer: the worker that failed.
        text: a one-line message for the user.
        code: of the `ShoalError`; `OUT_OF_MEMORY` on a GPU, ``"crash"`` for any other exception, ``"died"`` for a
            process that exited without a message, ``"ended"`` for one that the launcher killed.
        exit_status: the command's exit status for this failure.
        lost: the peer whose failure caused this one, if any.
        step: the step at which it was detected.
        planned_bytes: with `OUT_OF_MEMORY`, what its plan needed; 0.0 if unknown.
    """

    peer: str
    text: str
    code: str
    exit_status: int
    lost: str | None = None
    step: int | None = None
    planned_bytes: float = 0.0

    @property
    def cause(self) -> bool:
        """Whether this failure can be a root cause rather than a consequence of another."""
        return self.lost is None and self.code != "ended"


Message = Report | Outcome | Failure
_KINDS = {kind.__name__.lower(): kind for kind in (Report, Outcome, Failure)}


def failure(peer: str, error: BaseException) -> Failure:
    """Describe `error`, raised in `peer`, as a `Failure`."""
    text = " ".join(str(error).split())
    if isinstance(error, PlanTooLarge) or is_out_of_memory(error):
        fix = 'close other programs that use it, lower batch.micro or data.sequence, or set model.adapt.frozen = "nf4"'
        text = f"the GPU is out of memory: {fix} ({text[:200]})"
        planned_bytes = error.planned_bytes if isinstance(error, PlanTooLarge) else 0.0
        return Failure(peer=peer, text=text, code=OUT_OF_MEMORY, exit_status=1, planned_bytes=planned_bytes)
    if not isinstance(error, ShoalError):
        return Failure(peer=peer, text=f"{type(error).__name__}: {text}", code="crash", exit_status=1)
    lost = error.peer if isinstance(error, PeerError) else None
    step = error.step if isinstance(error, PeerError) else None
    return Failure(peer=peer, text=text, code=error.code, exit_status=error.exit_status, lost=lost, step=step)


def encode(message: Message) -> bytes:
    """One line, with its line end."""
    return json.dumps({type(message).__name__.lower(): asdict(message)}, default=str).encode() + b"\n"


def decode(line: bytes) -> Message | None:
    """The message in `line`; None for other text, such as user output printed before stdout was redirected."""
    try:
        raw = json.loads(line)
        kind, fields = next(iter(raw.items()))
        return _KINDS[kind](**fields)
    except ValueError, KeyError, TypeError, AttributeError, StopIteration:
        return None
