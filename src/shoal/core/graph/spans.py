"""Where a model can be cut so that each stage runs the model's own modules, as data.

A *cut* is the first call of one of the model's layers, provided that the call's arguments include everything that was
computed from parameters and is needed later. Masks and positions do not count: every stage computes them from the
batch. There is no cut at a layer that the model checkpoints itself, nor after code between layers has branched on an
activation. `shoal.core.graph.modules.eager` runs the code between two cuts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class Interval:
    """From one cut to the next.

    Args:
        cut: path of the module whose call begins it; empty for the first interval.
        inputs: the activations that cross that cut, as positions in the flattened arguments of the call.
        modules: paths of the layers that are first called in it.
        parameters: names of those that its computations read.
        buffers: names of the persistent buffers that belong to it.
    """

    cut: str
    inputs: tuple[int, ...]
    modules: tuple[str, ...]
    parameters: tuple[str, ...]
    buffers: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """The consecutive intervals that one stage runs.

    Args:
        cuts: all cuts of the model. Random numbers are seeded there, so they do not depend on the stages.
        before, after: paths of the layers of earlier and of later stages.
        own: paths of its own layers.
        takes, gives: `Interval.inputs` of its first cut, and of the next stage's.
        parameters, buffers: names of those that it holds.
        borrowed: trainable parameter of another stage → all names that the model has for it.
        by_block: with activation checkpointing, each repeated block is recomputed, not the stage as a whole.
    """

    cuts: tuple[str, ...]
    before: tuple[str, ...]
    own: tuple[str, ...]
    after: tuple[str, ...]
    takes: tuple[int, ...]
    gives: tuple[int, ...]
    parameters: tuple[str, ...]
    buffers: tuple[str, ...]
    borrowed: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    by_block: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Cuts:
    """A model as a chain of intervals.

    Args:
        aliases: tied parameter → all its names.
        single_sample_error: why the model cannot train on a micro-batch of one sample; empty if it can.
    """

    intervals: tuple[Interval, ...]
    aliases: Mapping[str, tuple[str, ...]]
    single_sample_error: str = ""

    def place(self, module: str) -> int | None:
        """Index of the interval that begins with this module; None if no cut lies there."""
        return next((k for k, interval in enumerate(self.intervals) if k and interval.cut == module), None)

    def span(
        self, start: int, stop: int, *, parameters: Sequence[str], borrowed: Iterable[str], by_block: bool
    ) -> Span:
        """The span of the intervals from `start` up to `stop`."""
        before = self.intervals[:start]
        own = self.intervals[start:stop]
        after = self.intervals[stop:]
        return Span(
            cuts=tuple(interval.cut for interval in self.intervals[1:]),
            before=_modules(before),
            own=_modules(own),
            after=_modules(after),
            takes=own[0].inputs,
            gives=after[0].inputs if after else (),
            parameters=tuple(parameters),
            buffers=tuple(name for interval in own for name in interval.buffers),
            borrowed={name: self.aliases.get(name, (name,)) for name in borrowed},
            by_block=by_block,
        )


def _modules(intervals: Iterable[Interval]) -> tuple[str, ...]:
    return tuple(path for interval in intervals for path in interval.modules)
