"""What becomes of the members' time and of their steps, kept apart from the product's own records."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from shoal.core.world import Peer


class Use(Enum):
    """What a member that is present spends its time on."""

    PASSES = "computing"
    UPDATES = "the optimizer and the codec"
    STEPS = "waiting within steps"
    CHECKPOINTS = "checkpoints"
    STARTING = "starting"
    ROUNDS = "finishing the rounds in flight before a meeting"
    LINKS = "measuring links at a meeting"
    MEETINGS = "the rest of meetings, with the transfers that all wait for"
    FAILURES = "steps broken off by a failure"
    CATCHING_UP = "catching up"
    WAITING = "waiting for an absent holder"
    LOCKED_OUT = "no member to join, or an error"
    STANDBY = "set aside, as it would not help"


type Seconds = defaultdict[Use, float]


def no_seconds() -> Seconds:
    return defaultdict(float)


def computing_share(seconds: Mapping[Use, float], *, with_standby: bool = False) -> float:
    """Of the time in which members are needed."""
    needed_s = sum(amount for use, amount in seconds.items() if with_standby or use is not Use.STANDBY)
    return seconds[Use.PASSES] / needed_s


@dataclass(eq=False, kw_only=True)
class Stretch:
    """The steps from `start` on that one group has taken together, with a model that continues `parent`.

    Args:
        stride: the most steps of one of their turns.
        done: worker → the step that it has reached.
        passes_s: the workers' time in passes.
    """

    parent: Stretch | None
    start: int
    stride: int
    done: dict[Peer, int] = field(default_factory=dict)
    passes_s: float = 0.0

    @property
    def stop(self) -> int:
        """The step that all workers have reached."""
        return min(self.done.values(), default=self.start)

    def ancestry(self) -> list[Stretch]:
        """This one and those that it continues."""
        stretches: list[Stretch] = [self]
        while (parent := stretches[-1].parent) is not None:
            stretches.append(parent)
        return stretches


class Model(NamedTuple):
    """The weights after `step` steps, of which `stretch` has the last."""

    stretch: Stretch | None = None
    step: int = 0


class Note(NamedTuple):
    """A line that a member's user was shown."""

    at: float
    peer: Peer
    text: str


class Loss(NamedTuple):
    """The steps from `start` to `stop` of a branch that the final model does not continue, and the note about it."""

    start: int
    stop: int
    note: Note | None


_ANNOUNCEMENTS = (
    re.compile(r"training goes back .*: the model of step (\d+)"),
    re.compile(r"up to step (\d+), are discarded"),
    re.compile(r"the last with the newest model, of step (\d+)"),
)


def kept_steps(final: Stretch) -> dict[Stretch, int]:
    """Each stretch of the final model → the step up to which that model contains it."""
    chain = final.ancestry()
    return dict(zip(chain, [final.stop, *(each.start for each in chain)], strict=False))


def losses(stretches: Iterable[Stretch], final: Stretch, notes: Iterable[Note]) -> list[Loss]:
    """Every branch with a dead end. A note announces it if it names its last step, to within one turn."""
    stretches = [each for each in stretches if each.stop > each.start]
    named = [(int(found[1]), note) for note in notes for each in _ANNOUNCEMENTS if (found := each.search(note.text))]
    kept = kept_steps(final)
    continued = {each.parent for each in stretches if each.parent is not None and each.start >= each.parent.stop}
    found_losses = list[Loss]()
    for tip in stretches:
        if tip is final or tip in continued:
            continue
        start = tip.stop
        for stretch in tip.ancestry():
            start = min(start, kept.get(stretch, stretch.start))
            if stretch in kept:
                break
        steps = range(tip.stop - tip.stride, max(tip.done.values()) + 1)
        found_losses.append(Loss(start, tip.stop, next((note for step, note in named if step in steps), None)))
    return found_losses


def kept_passes_s(final: Stretch) -> float:
    """The time in passes of the steps that the final model contains."""
    return sum(
        stretch.passes_s * min(1.0, (step - stretch.start) / (stretch.stop - stretch.start))
        for stretch, step in kept_steps(final).items()
        if stretch.stop > stretch.start
    )
