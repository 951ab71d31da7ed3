"""The weights with which a run's workers answer after the last step: those of the best checkpoint, if they have it.

They replace the final ones only during an answer, because members that come later are given the final state.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from shoal.core.decisions import decide_at_leader
from shoal.core.state import checkpoint, snapshot
from shoal.core.state.best import Best, preferred_step
from shoal.core.world import Tag, Work
from shoal.errors import UserError
from shoal.runtime.step.pipeline import Pipeline

SERVED = "served-step"


@dataclass(frozen=True, slots=True)
class ServedModel:
    """This worker's parameters after `step` steps; `values` has those that differ from the current ones."""

    step: int
    values: Sequence[tuple[nn.Parameter, Tensor]] = ()

    @contextmanager
    def installed(self) -> Iterator[None]:
        current = [parameter.data for parameter, _ in self.values]
        for parameter, value in self.values:
            parameter.data = value
        try:
            yield
        finally:
            for (parameter, _), value in zip(self.values, current, strict=True):
                parameter.data = value


async def served_model(pipeline: Pipeline, done: int, best: Best | None, folder: Path | None) -> ServedModel:
    """The best model if all workers have their part of it, and otherwise the final one. All of them call this."""
    world = pipeline.world
    step = preferred_step(best, done)
    if step == done or pipeline.loaded is None:
        return ServedModel(done)
    own = None
    if folder is not None and not (pipeline.offload and pipeline.offload.offloads):
        own = await world.run(partial(_read, pipeline.loaded.model, folder, step), Work("load", slow=True))

    def decide(reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        return {"found": all(report.get("found") for report in reports)}

    tag = Tag(SERVED, done, (world.members.epoch,))
    decision = await decide_at_leader(world, world.peers, tag, {"found": own is not None}, decide, counted=False)
    return own if own is not None and decision.get("found") else ServedModel(done)


def _read(model: nn.Module, folder: Path, step: int) -> ServedModel | None:
    """None unless the shards on this disk have all that `model` trains. On a CPU the values stay mapped."""
    with suppress(UserError, KeyError):
        stored = checkpoint.find(folder, step)
        tensors: dict[str, Tensor] = {}
        for peer, info in sorted(stored.shards.items(), reverse=True):
            if (stored.path / info.file).exists():
                tensors |= checkpoint.read_shard(stored, peer).tensors
        keys = [(p, f"{snapshot.MODEL}/{name}") for name, p in model.named_parameters()]
        return ServedModel(step, [(p, tensors[key].to(p)) for p, key in keys if p.requires_grad or key in tensors])
    return None
