"""The mean of all workers' models, kept as an evaluation copy, or as plain tensors if the model is sharded."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.decisions import decide_at_leader
from shoal.core.state import Block
from shoal.core.world import Tag, Work, World
from shoal.dropin.background import Background
from shoal.dropin.island import Island, Shards
from shoal.mixing import Traits
from shoal.runtime.worker.consensus import MeanModel, MeanValues, consensus_distance, drift, drifted, mean_of
from shoal.utils.tensors import Role, fill, held, real, roles, write_real


class Mean:
    """Computes the mean model and measures how far the replicas are from it.

    `distance` is the workers' RMS distance from the mean, and `drift` that distance divided by the mean's norm. Both
    are None if the algorithm does not aim for consensus. Parameters that should be identical are compared, and averaged
    if they differ.

    Args:
        blocks: all buckets of the island.
        begun: as for `MeanValues`.
        alarm: warn once if `drift` exceeds this.
    """

    distance: float | None = None
    drift: float | None = None

    def __init__(
        self,
        background: Background,
        island: Island,
        blocks: Sequence[Block],
        traits: Traits,
        *,
        begun: Mapping[str, torch.Size],
        alarm: float,
    ) -> None:
        self._background, self._island, self._blocks = background, island, blocks
        self._count = 0
        self._alarm, self._warned = alarm, False
        self._agrees, self._differ = traits.agrees, traits.agrees and not traits.replicas_equal
        self._unequal: list[str] = []  # trainable parameters that differ although they should not
        carried = [block for number, block in enumerate(blocks) if island.carries(number)]
        settings: dict[str, Any] = {
            "begun": begun,
            "average_parameters": self._differ,
            "average_buffers": traits.agrees,
        }
        self.model: nn.Module | None = None  # the evaluation copy; None if the model is sharded
        if isinstance(island, Shards):
            parameters = {name: held(p).clone() for name, p in island.model.named_parameters()}
            self._values = MeanValues(background.world, island.model, carried, parameters=parameters, **settings)
        else:
            self._values = MeanModel(background.world, island.model, carried, **settings)
            self.model = self._values.copy
        self._parameters = self._values.parameters

    def refresh(self) -> None:
        """Recompute the mean. All processes must call this at the same step."""
        self._count += 1
        apart = self._background.call(self._refresh())
        self._background.take([apart, *self._values.buffers.values()])
        if self._island.several:
            self._share()
        if self._agrees:
            self._island.add(apart)
            distance, norm = apart.tolist()
            world = self._background.world
            self.distance = consensus_distance([distance], len(world.peers))
            self.drift = drift([distance], [norm])
            speaks = self._island.leads and world.me == world.members.leader
            said = drifted(self.drift, self._values.unlike, alarm=self._alarm)
            said = _mismatch_warning(self._unequal) if self._unequal else said
            if said is not None and speaks and not self._warned:
                self._warned = True
                warnings.warn(said, stacklevel=4)  # the wrapper's caller

    async def _refresh(self) -> Tensor:
        """The squared distance from the mean and the mean's squared norm, each summed over workers."""
        world = self._background.world
        here = await self._values.refresh(self._count)
        if self._agrees and await self._compare():
            here = await self._values.refresh(self._count)
        apart = torch.tensor(here, dtype=torch.float64, device=self._blocks[0].x.device)
        if self._agrees and len(world.peers) > 1:
            await world.collective("sum", apart, world.peers, Tag("mean", self._count, ("apart",)))
        return apart

    async def _compare(self) -> bool:
        """Compare the parameters that are not averaged across workers, and average untrained ones that differ.

        Returns:
            Whether trained parameters differ too; if so, they are averaged from now on.
        """
        world = self._background.world
        trained = {name for block in self._blocks for name, _ in block.pieces(block.x)}
        role = roles(self._island.model, trained)
        kinds = (Role.AVERAGED,) if self._differ else (Role.AVERAGED, Role.TRAINED)
        compared = {n: real(held(p)) for n, p in self._island.model.named_parameters() if role[n] in kinds}
        apart = await _differing(world, compared, Tag("mean", self._count, ("equal",)))
        work = Work("mean", lane="serve")
        for name in apart:
            if name not in trained:
                dtype = torch.promote_types(compared[name].dtype, torch.float32)
                value = await world.run(partial(compared[name].to, dtype, copy=True), work)
                await mean_of(world, value, world.peers, Tag("mean", self._count, ("untrained", name)))
                await world.run(partial(write_real, self._parameters[name].data, value), work)
        self._unequal = [name for name in apart if self._island.model.get_parameter(name).requires_grad]
        if self._differ or trained.isdisjoint(apart):
            return False
        self._differ = self._values.average_parameters = True
        self._count += 1
        return True

    def state_dict(self) -> dict[str, Any]:
        """The mean, with the training model's keys and tensor types. Non-tensor entries come from that model."""
        own = self._island.model.state_dict(keep_vars=True)
        if self.model is not None:
            found = self.model.state_dict()
        else:
            held_by = {id(p): self._parameters[name] for name, p in self._island.model.named_parameters()}
            held_by |= {id(b): self._values.buffers[name] for name, b in self._island.model.named_buffers()}
            found = {name: _like(t, held_by[id(t)]) for name, t in own.items() if isinstance(t, Tensor)}
        found.update({name: value for name, value in own.items() if not isinstance(value, Tensor)})
        return found

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Temporarily load the mean into the training model's parameters and buffers.

        No send may be reading the parameters meanwhile.
        """
        model = self._island.model
        own = [block.x.clone() for block in self._blocks]
        role = roles(model, ())
        buffers = {name: (b, b.clone()) for name, b in model.named_buffers() if role[name] is not Role.OWN}
        try:
            for block, flat in zip(self._blocks, self._flats(), strict=True):
                block.step(flat)
            for name, (buffer, _) in buffers.items():
                fill(buffer, self._values.buffers[name])
            yield
        finally:
            for block, flat in zip(self._blocks, own, strict=True):
                block.step(flat)
            for name, (buffer, value) in buffers.items():
                fill(buffer, value)
                module, _, leaf = name.rpartition(".")
                model.get_submodule(module)._buffers[leaf] = buffer  # which a forward pass may have replaced

    @torch.no_grad()
    def _flats(self) -> list[Tensor]:
        """The mean as one flat vector per bucket."""
        flats = [torch.zeros_like(block.x) for block in self._blocks]
        for block, flat in zip(self._blocks, flats, strict=True):
            for name, piece in block.pieces(flat):
                piece.copy_(self._parameters[name])
        return flats

    @torch.no_grad()
    def _share(self) -> None:
        flats = self._flats()
        self._island.share(list(enumerate(flats)))
        for block, flat in zip(self._blocks, flats, strict=True):
            for name, piece in block.pieces(flat):
                self._parameters[name].copy_(piece)
        self._island.share_buffers(list(self._values.buffers.values()))


async def _differing(world: World, tensors: Mapping[str, Tensor], tag: Tag) -> list[str]:
    """Names of the tensors whose sum or norm differs between peers. All peers get the same result.

    Relative differences up to √eps of the dtype are tolerated: heterogeneous devices round the same step differently,
    so replicas drift by that much even with identical gradients.

    Args:
        tensors: floating-point, with the same names and shapes on all peers.
    """
    if len(world.peers) == 1 or not tensors:
        return []

    def measure() -> Tensor:
        norms = torch.stack([torch.linalg.vector_norm(x, dtype=torch.float64) for x in tensors.values()])
        return torch.stack([norms, torch.stack([x.sum(dtype=torch.float64) for x in tensors.values()])]).cpu()

    def decide(said: Sequence[Tensor]) -> Tensor:
        found = torch.stack([*said])  # [peers, 2, tensors]
        rounding = found[:, :1] * torch.tensor([math.sqrt(torch.finfo(x.dtype).eps) for x in tensors.values()])
        return ((found - found.mean(0)).abs() > rounding).any(0).any(0)

    mine = await world.run(measure, Work("mean", lane="serve"))
    apart = await decide_at_leader(
        world, world.peers, tag, mine, decide, answer=torch.empty(len(tensors), dtype=torch.bool)
    )
    return [name for name, is_apart in zip(tensors, apart.tolist(), strict=True) if is_apart]


def _mismatch_warning(names: Sequence[str]) -> str:
    more = f" and {len(names) - 1} more" if len(names) > 1 else ""
    return (
        f"parameter {names[0]!r}{more} differ between processes but should be identical: either gradients were "
        "clipped or unscaled before being averaged (a process without a batch must call average_gradients() first), "
        "or they are trained by an optimizer that the wrapper was not given"
    )


def _like(p: Any, value: Tensor) -> Tensor:
    """`value` as the local shard of a DTensor laid out like `p`; unchanged if `p` is a plain tensor."""
    if not hasattr(p, "device_mesh"):
        return value
    from torch.distributed.tensor import DTensor

    return DTensor.from_local(value, p.device_mesh, p.placements, run_check=False, shape=p.shape, stride=p.stride())
