"""The experts that one peer hosts, and its backup copies of remote experts. Other experts have no parameters here.

When an expert moves, its state is transferred like a bucket's, and its module gets new parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn

from shoal.core.plan import BlockSpec, Plan
from shoal.core.state import Block, transfer
from shoal.core.state.matrices import divide
from shoal.core.state.packing import Packed, pack, unpack
from shoal.core.world import Owners
from shoal.devices.torch_private import own_parameters
from shoal.runtime.step.state_transfer import Move
from shoal.systems.learning_at_home.host import Expert
from shoal.systems.learning_at_home.placement import Name
from shoal.tensors import placeholders

Optimizer = Callable[[nn.Parameter, bool], torch.optim.Optimizer]
"""Builds the optimizer of a flat parameter, with or without weight decay."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpertMove(Move):
    """Peer `to` gets the state of one `expert`."""

    expert: Name


@dataclass(frozen=True, slots=True)
class Backup:
    """The `state` that an expert had after `step` steps."""

    step: int
    state: transfer.State


class LocalExperts:
    """The experts that this peer hosts, and its backups of others.

    Args:
        plan: the run's initial plan, whose buckets define the experts.
        blocks: the buckets of the local experts.
        model: None in timing mode.
    """

    def __init__(self, plan: Plan, blocks: Sequence[Block], model: nn.Module | None, optimizer: Optimizer) -> None:
        self._plan = plan
        self._model = model
        self._optimizer = optimizer
        names = dict.fromkeys(name for block in blocks if (name := plan.expert_of(block.spec)) is not None)
        self.experts: dict[Name, Expert] = {
            name: self._expert(name, [block for block in blocks if plan.expert_of(block.spec) == name])
            for name in names
        }
        self.copies: dict[Name, Backup] = {}
        """Backups of remote experts."""
        self.folder: Path | None = None
        """Where snapshots of the local experts are spooled; see `Spool`."""

    def kept(self) -> transfer.State:
        """The state of all backups of remote experts."""
        backups = [backup for name, backup in sorted(self.copies.items()) if name not in self.experts]
        return {key: value for backup in backups for key, value in backup.state.items()}

    def hold(self, names: Collection[str]) -> None:
        """Host exactly the experts that have parameters in `names`. New ones are uninitialised."""
        assert self._plan.experts is not None
        wanted = {name for each in names if (name := self._plan.experts.find(each)) is not None}
        self.move_out(self.experts.keys() - wanted)
        for name in sorted(wanted - self.experts.keys()):
            self.move_in(name, None)

    def state(self, name: Name) -> Packed:
        """A local expert's state, as views: read them inside a computation, before the expert changes."""
        states = [transfer.export_state(block, (), equal=True, whole=True) for block in self.experts[name].blocks]
        return pack({key: value for state in states for key, value in state.items()})

    def move_in(self, name: Name, state: transfer.State | None, model: nn.Module | None = None) -> None:
        """Start hosting an expert. Call it inside a computation.

        Args:
            state: its serialised state; None: take its initial values from `model`, or leave it uninitialised.

        Raises:
            UserError: the state belongs to another expert.
        """
        assert self._model is not None
        device = next(self._model.parameters()).device
        specs = self._specs(name)
        for piece in (piece for spec in specs for piece in spec.slices):
            path, _, leaf = piece.name.rpartition(".")
            value = torch.empty(piece.shape, dtype=getattr(torch, piece.dtype), device=device)
            if model is not None:
                value.copy_(placeholders.values(model.get_parameter(piece.name)))
            own_parameters(self._model.get_submodule(path))[leaf] = nn.Parameter(value)
        blocks = [self._block(spec) for spec in specs]
        if state is not None:
            for block in blocks:
                inside = {piece.name for piece in block.spec.slices}
                values = {key: value for key, value in state.items() if key.partition("/")[2] in inside}
                transfer.take(block, values, (), goes_on=False)
        self.experts[name] = self._expert(name, blocks)

    def retire(self, name: Name, step: int) -> None:
        """Replace a local expert by a backup. Call it inside a computation."""
        self.copies[name] = Backup(step, unpack(self.state(name).read()))
        self.move_out([name])

    def move_out(self, names: Iterable[Name]) -> None:
        """Stop hosting these experts and free their parameters."""
        for name in [*names]:
            self.experts.pop(name, None)
            free_parameters(self._module(name))

    def _expert(self, name: Name, blocks: Sequence[Block]) -> Expert:
        assert self._plan.experts is not None
        return Expert(numel=self._plan.experts.layers[name[0]].numel, module=self._module(name), blocks=tuple(blocks))

    def _module(self, name: Name) -> nn.Module | None:
        assert self._plan.experts is not None
        path = f"{self._plan.experts.layers[name[0]].name}.experts.{name[1]}"
        return None if self._model is None else self._model.get_submodule(path)

    def _specs(self, name: Name) -> list[BlockSpec]:
        return [spec for spec in self._plan.blocks if self._plan.expert_of(spec) == name]

    def _block(self, spec: BlockSpec) -> Block:
        assert self._model is not None
        parameters: list[nn.Parameter] = [self._model.get_parameter(piece.name) for piece in spec.slices]
        return Block(
            spec,
            Owners(0, spec.owners or ()),
            parameters,
            lambda flat: self._optimizer(flat, spec.decay),
            update_bytes_per_element=self._plan.costs.update_bytes_per_element,
            hidden=divide(self._model).hidden,
        )


def free_parameters(module: nn.Module | None) -> None:
    """Free the parameters of a remote expert."""
    if module is None:
        return
    for each in module.modules():
        own_parameters(each).update(dict.fromkeys(own_parameters(each)))


def elsewhere(plan: Plan, model: nn.Module, me: str) -> Iterable[nn.Module]:
    """The experts of `model` that other peers host."""
    assert plan.experts is not None
    for layer in plan.experts.layers:
        for e, home in enumerate(layer.homes):
            if home != me:
                yield model.get_submodule(f"{layer.name}.experts.{e}")
