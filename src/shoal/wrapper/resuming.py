"""The wrapper's checkpoint state beyond parameters and optimizers, and resuming it with different processes."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.core.state import Block
from shoal.core.state.snapshot import MODEL
from shoal.core.world import Tag
from shoal.errors import UserError
from shoal.mixing import Traits
from shoal.runtime.loop.consensus import mean_of
from shoal.wrapper.background import Background
from shoal.wrapper.island import Island
from shoal.wrapper.stepping import Stepping


@dataclass(frozen=True, slots=True, kw_only=True)
class Resuming:
    """Saves and loads that state. `blocks` are all buckets of the island; `mixing` is the `Choice` as a string."""

    background: Background
    island: Island
    steppings: Sequence[Stepping]
    blocks: Sequence[Block]
    mixing: str
    traits: Traits

    def _run(self) -> dict[str, Any]:
        """The run's identity."""
        return {"peers": list(self.background.world.peers), "mixing": self.mixing}

    def state(self) -> dict[str, Any]:
        """The run's identity, step counts and the algorithm's state, as numbers, strings and tensors."""
        if any(block.mixing_state for block in self.blocks):  # otherwise a resumed run repeats what is in flight
            for stepping in self.steppings:
                stepping.send()
            for stepping in self.steppings:
                stepping.settle()
        memory = {
            name: {field: v.clone() for field, v in fields.items() if field != MODEL and isinstance(v, Tensor)}
            for block in self.blocks
            if block.mixing_state
            for name, fields in block.state().items()
        }
        return {
            **self._run(),
            "steps": [stepping.t for stepping in self.steppings],
            "memory": memory,
            "sends_late": [stepping.sends_late for stepping in self.steppings],
            "direct": any(stepping.direct is not None for stepping in self.steppings),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Resume from `state`. If any process's state has other peers or another algorithm, all start from the mean.

        Raises:
            UserError: the number of optimizers differs, or the processes loaded different steps.
        """
        if len(state["steps"]) != len(self.steppings):
            raise UserError(
                f"this training state has {len(state['steps'])} optimizers, but the wrapper has {len(self.steppings)}",
                hint="wrap the model with the optimizers that were saved",
            )
        for stepping in self.steppings:
            stepping.halt()
        memory = state["memory"]
        if self._reset_if_other_run(state):
            memory = {}
        elif not state.get("direct", False):  # the ring rounds sums differently
            for stepping in self.steppings:
                stepping.use_ring()
        for stepping, late in zip(self.steppings, state.get("sends_late", ()), strict=False):
            stepping.sends_late = late
        for block in self.blocks:
            block.load(memory)
        for stepping, t in zip(self.steppings, state["steps"], strict=True):
            stepping.restart(int(t))

    def reset(self) -> None:
        """Discard the algorithm's state, which describes parameters that have been replaced. Collective."""
        for stepping in self.steppings:
            stepping.halt()
        for block in self.blocks:
            block.load({})
        if self.traits.common:  # its shared state starts from the parameters, so they must be identical
            self._average_all(())
        for stepping in self.steppings:
            stepping.restart()

    def _reset_if_other_run(self, state: Mapping[str, Any]) -> bool:
        """If any process loaded the state of a different run, reset all to the mean and return True."""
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

        found = self.background.call(decide_at_leader(world, world.peers, Tag("resume"), mine, decide))
        if not found["steps"]:
            raise UserError(
                f"processes would resume from different steps, this one from {max(state['steps'])}",
                hint="load checkpoints of the same step everywhere, or load the mean model",
            )
        count = torch.tensor([float(found["others"])], device=device)
        self.island.add(count)
        if not count:
            return False
        if self.island.leads and world.me == world.members.leader:
            was, now = (f"{len(run['peers'])} processes, {run['mixing'].strip()}" for run in (state, self._run()))
            warnings.warn(
                f"this training state was saved with {was}, but this run has {now}: all processes start from the mean "
                "of the loaded parameters, and the synchronisation algorithm's state is reset",
                stacklevel=4,  # the wrapper's caller
            )
        if self.traits.agrees:
            self._average_all(moments if self.traits.replicas_equal and found["moments"] else ())
        return True

    def _average_all(self, moments: Sequence[Tensor]) -> None:
        """Average the parameters over all processes, and also `moments`, the optimizer state of identical replicas."""
        for n, moment in enumerate(moments):
            moment.copy_(self._mean_of(moment, "moment", n))
        for number, block in enumerate(self.blocks):
            if self.island.carries(number):
                block.step(self._mean_of(block.x, *block.key))
        self.island.share([(number, block.x) for number, block in enumerate(self.blocks)])

    def _mean_of(self, x: Tensor, *part: Any) -> Tensor:
        world = self.background.world
        return self.background.call(mean_of(world, x.clone(), world.peers, Tag("resume", 0, part)))
