"""What a script and its worker tell each other.

Each `Order` gets one `Answer`, and only a recall may follow one that has none yet. The worker writes `Vectors.local`
and `agreed` only before an order, and the script writes `result` only while it owes an answer, so neither needs a lock.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from torch import Tensor

Kind = Literal["step", "trial", "release", "recall"]
Ranges = Sequence[Sequence[int]]
"""The first index of each range, and the index after its last."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """What a worker asks of its script.

    Args:
        kind: "step": take `step`. "trial": take that past step only to time it. "release": train alone from `step` on,
            and hand the weights over now and then. "recall": hand them over once `step` is done, and wait.
        spans: the positions of its rows in the run's order; for a release, those of all remaining steps.
        batch: the positions that all members take in a step.
        seed: as for `Mirror`.
        member: this machine's name.
        workers, members: the machines that train, and all that are in the run.
        lr_factor, decay_factor: for this step's learning rate, and for its decoupled weight decay.
        loads: the parts of `Vectors.local` that have changed.
        replaces: they replace the script's weights, and the progress that it has not reported is discarded.
        due: the parts whose change the script reports after the step.
        streams: the members stream deltas, so that the next order may load only some parts.
        is_agreed: all members have `Vectors.local`, so `Vectors.agreed` is not written.
    """

    kind: Kind
    step: int
    spans: Ranges = ()
    batch: int
    seed: int
    member: str
    workers: int = 1
    members: int
    lr_factor: float = 1.0
    decay_factor: float = 1.0
    loads: Ranges = ()
    replaces: bool = False
    due: Ranges = ()
    streams: bool = False
    is_agreed: bool = False

    @property
    def is_trial(self) -> bool:
        return self.kind == "trial"

    @property
    def positions(self) -> int:
        return sum(stop - start for start, stop in self.spans)


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """What the script has done.

    Args:
        step: its next.
        result: what `Vectors.result` holds: the old weights less the new ones in the parts that were due, the weights,
            or nothing. A script that declines an order other than a trial has stopped training.
        is_free: it goes on alone, instead of waiting for an order.
        loss: of its last step.
        row_s: its time for one position; 0.0 if that is not known yet.
        copy_s: its time for one copy of all weights.
    """

    step: int
    result: Literal["change", "weights", "nothing"]
    is_free: bool = False
    loss: float = 0.0
    row_s: float = 0.0
    copy_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Greeting:
    """What a worker knows of its script from the beginning.

    Args:
        answer: with the weights that the script has begun with.
        is_adaptive: its optimizer normalises the gradient.
        matrices: as `Block.matrices`.
    """

    answer: Answer
    is_adaptive: bool
    matrices: Sequence[tuple[int, int, int]]


class Vectors(NamedTuple):
    """The worker's weights, those that all members share, and the script's `Answer.result`."""

    local: Tensor
    agreed: Tensor
    result: Tensor
