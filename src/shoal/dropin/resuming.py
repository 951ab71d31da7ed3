"""What a checkpoint of a loop holds beside parameters and optimizers, and what becomes of it among other processes."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from shoal.core.decisions import settle
from shoal.core.state import Block
from shoal.core.state.snapshot import MODEL
from shoal.core.world import Tag
from shoal.dropin.background import Background
from shoal.dropin.island import Island
from shoal.dropin.stepping import Stepping
from shoal.errors import UserError
from shoal.mixing import Traits
from shoal.runtime.worker.consensus import mean_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Resuming:
    """`blocks` are all of the island; `mixing` says which one, with its topology and options."""

    background: Background
    island: Island
    steppings: Sequence[Stepping]
    blocks: Sequence[Block]
    mixing: str
    traits: Traits

    def _run(self) -> dict[str, Any]:
        """Whose run it is."""
        return {"peers": list(self.background.world.peers), "mixing": self.mixing}

    def state(self) -> dict[str, Any]:
        """Whose run it is, the steps done and the mixing's vectors: numbers, names and tensors."""
        for stepping in self.steppings:
            stepping.settle()
        memory = {
            name: {field: v.clone() for field, v in fields.items() if field != MODEL and isinstance(v, Tensor)}
            for block in self.blocks
            if block.mixing_state
            for name, fields in block.state().items()
        }
        return {**self._run(), "steps": [stepping.t for stepping in self.steppings], "memory": memory}

    def load(self, state: Mapping[str, Any]) -> None:
        """Go on from `state`. If it is of other peers or another mixing for anybody, everybody starts from the mean.

        Raises:
            UserError: it is of another number of optimizers, or of another step than the others'.
        """
        if len(state["steps"]) != len(self.steppings):
            raise UserError(
                f"this training state is of {len(state['steps'])} optimizers, here are {len(self.steppings)}",
                hint="wrap the model with the optimizers that were saved",
            )
        for stepping in self.steppings:
            stepping.halt()
        memory = state["memory"]
        if self._starts_anew(state):
            memory = {}
        for block in self.blocks:
            block.load(memory)
        for stepping, t in zip(self.steppings, state["steps"], strict=True):
            stepping.restart(int(t))

    def _starts_anew(self, state: Mapping[str, Any]) -> bool:
        """Is it the state of another run for anybody? Then all start from the mean."""
        moments = [moment for stepping in self.steppings for moment in stepping.moments()]
        world, device = self.background.world, self.blocks[0].x.device
        mine = {
            "others": any(state[key] != value for key, value in self._run().items()),
            "steps": [int(t) for t in state["steps"]],
            "moments": [moment.numel() for moment in moments],
        }

        def decide(said: list[dict[str, Any]]) -> dict[str, Any]:
            alike = {key: all(each[key] == said[0][key] for each in said) for key in ("steps", "moments")}
            return {"others": any(each["others"] for each in said), **alike}

        found = self.background.call(settle(world, world.peers, Tag("resume"), mine, decide))
        if not found["steps"]:
            raise UserError(
                f"processes would go on from different steps, this one from {max(state['steps'])}",
                hint="load checkpoints of one step everywhere, or the mean model's",
            )
        count = torch.tensor([float(found["others"])], device=device)
        self.island.add(count)
        if not count:
            return False
        if self.island.leads and world.me == world.members.leader:
            was, now = (f"{len(run['peers'])} processes, {run['mixing'].strip()}" for run in (state, self._run()))
            warnings.warn(
                f"this training state is of {was}; here are {now}: all start from the mean of the parameters that were "
                "loaded, and the mixing remembers nothing",
                stacklevel=4,  # who called the wrapper
            )
        if self.traits.agrees:
            self._meet(moments if self.traits.replicas_equal and found["moments"] else ())
        return True

    def _meet(self, moments: Sequence[Tensor]) -> None:
        """Every process's parameters become the mean of all; and so do `moments`, which optimizers remember, where
        replicas are to stay equal."""
        for n, moment in enumerate(moments):
            moment.copy_(self._mean_of(moment, "moment", n))
        for number, block in enumerate(self.blocks):
            if self.island.carries(number):
                block.step(self._mean_of(block.x, *block.key))
        self.island.share([(number, block.x) for number, block in enumerate(self.blocks)])

    def _mean_of(self, x: Tensor, *part: Any) -> Tensor:
        world = self.background.world
        return self.background.call(mean_of(world, x.clone(), world.peers, Tag("resume", 0, part)))
