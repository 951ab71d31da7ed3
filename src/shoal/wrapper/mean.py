"""The mean of all workers' models. Only tensors that differ between workers are sent, and frozen ones never copied."""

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
from shoal.devices.torch_private import own_buffers
from shoal.mixing import Traits
from shoal.runtime.loop.consensus import MeanValues, consensus_distance, drift, drifted, make_evaluation_copy, mean_of
from shoal.tensors.storage import Role, fill, held, is_dense, real, role_of, write_real
from shoal.wrapper.background import Background
from shoal.wrapper.digests import differing
from shoal.wrapper.island import Island, Shards
from shoal.wrapper.start import broadcast


class Mean:
    """Computes the mean model and measures how far the replicas are from it.

    `distance` is the workers' RMS distance from the mean, and `drift` that distance divided by the mean's norm. Both
    are None if the algorithm does not aim for consensus. Parameters that should be identical are compared, and averaged
    if they differ.

    Parameters are known by identity, because pruning and parametrisations rename them during training.

    Args:
        blocks: all buckets of the island; more may be appended.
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
        self._background, self._island, self._blocks, self._traits = background, island, blocks, traits
        self._begun, self._alarm, self._warned = begun, alarm, False
        self._count = 0
        self._trained: dict[str, Tensor] = {}  # the means of the buckets' parameters, by their names in the buckets
        self._untrained: dict[str, Tensor] = {}  # the means of other parameters, if they differ between workers
        self._buffers: dict[str, Tensor] = {}
        self._different: set[str] = set()
        self._is_lent = False  # the caller has `_trained`, so the next mean needs other memory

    def refresh(self) -> None:
        """Recompute the mean. All processes must call this at the same step."""
        self._count += 1
        model, traits = self._island.model, self._traits
        trained, untrained, buffers = self._in_buckets(), self._outside_buckets(), dict(model.named_buffers())
        if self._is_lent:
            self._trained = {}
            self._is_lent = False
        with torch.inference_mode(False):  # they are written outside the caller's inference mode
            self._trained |= {n: torch.empty_like(held(p)) for n, p in trained.items() if n not in self._trained}
        self._different = differing(self._background, {**untrained, **trained, **buffers})
        suspects: dict[str, Tensor] = {}
        if traits.agrees:  # a mean of masks would be no mask; DDP, too, keeps those of the first process
            masks = {name: buffers[name] for name in _pruning_masks(model) if name in self._different}
            self._background.call(broadcast(self._background.world, masks))
            suspects = {n: p for n, p in untrained.items() if role_of(held(p)) is Role.AVERAGED}
            suspects |= trained if traits.replicas_equal else {}
        suspects = {name: p for name, p in suspects.items() if name in self._different}
        apart, unequal, unlike = self._background.call(self._refresh(suspects))
        self._background.take([apart, *self._buffers.values(), *self._untrained.values()])
        if self._island.several:
            self._share()
        if traits.agrees:
            self._report(apart, [name for name in unequal if suspects[name].requires_grad], unlike)

    async def _refresh(self, suspects: Mapping[str, Tensor]) -> tuple[Tensor, list[str], Mapping[str, float]]:
        """The squared distance from the mean and the mean's squared norm, each summed over workers; the `suspects`
        that differ by more than rounding; and `MeanValues.unlike`.

        Args:
            suspects: parameters that should be identical on all workers, but are not.
        """
        world, traits = self._background.world, self._traits
        compared = {name: real(held(p)) for name, p in suspects.items()}
        unequal = await _differing(world, compared, Tag("mean", self._count, ("equal",)))
        self._untrained = {
            name: await mean_copy(world, held(suspects[name]), Tag("mean", self._count, ("untrained", name)))
            for name in unequal
            if name not in self._trained
        }
        differ = not self._trained.keys().isdisjoint(unequal if traits.replicas_equal else self._different)
        values = MeanValues(
            world,
            self._island.model,
            [block for number, block in enumerate(self._blocks) if self._island.carries(number)],
            parameters={
                piece.name: self._trained[piece.name]
                for number, block in enumerate(self._blocks)
                for piece in block.spec.slices
                if self._island.carries(number)
            },
            begun=self._begun,
            average_parameters=traits.agrees and (differ or traits.asynchronous),
            average_buffers=traits.agrees,
        )
        apart = torch.tensor(await values.refresh(self._count), dtype=torch.float64, device=self._blocks[0].x.device)
        self._buffers = values.buffers
        if traits.agrees and len(world.peers) > 1:
            await world.collective("sum", apart, world.peers, Tag("mean", self._count, ("apart",)))
        return apart, unequal, values.unlike

    def _report(self, apart: Tensor, unequal: Sequence[str], unlike: Mapping[str, float]) -> None:
        self._island.add(apart)
        distance, norm = apart.tolist()
        world = self._background.world
        self.distance = consensus_distance([distance], len(world.peers))
        self.drift = drift([distance], [norm])
        warning = _mismatch_warning(unequal) if unequal else drifted(self.drift, unlike, alarm=self._alarm)
        if warning is not None and self._island.leads and world.me == world.members.leader and not self._warned:
            self._warned = True
            warnings.warn(warning, stacklevel=5)  # the wrapper's caller

    def _in_buckets(self) -> dict[str, nn.Parameter]:
        return {s.name: p for block in self._blocks for s, p in zip(block.spec.slices, block.params, strict=True)}

    def _outside_buckets(self) -> dict[str, nn.Parameter]:
        """By name too, because FSDP2 puts gathered copies in the place of its shards."""
        trained = self._in_buckets()
        ids = set(map(id, trained.values()))
        return {n: p for n, p in self._island.model.named_parameters() if id(p) not in ids and n not in trained}

    def _parameter_means(self) -> list[tuple[nn.Parameter, Tensor]]:
        untrained = [(self._island.model.get_parameter(name), mean) for name, mean in self._untrained.items()]
        return [*((p, self._trained[name]) for name, p in self._in_buckets().items()), *untrained]

    def identical(self) -> list[Tensor]:
        """The untrained parameters and the buffers that were bit-identical on all workers at the last `refresh`."""
        tensors = {**self._outside_buckets(), **dict(self._island.model.named_buffers())}
        return [tensor for name, tensor in tensors.items() if name not in self._different]

    @torch.inference_mode(False)
    def model(self) -> nn.Module:
        """A copy of the model as it is now, whose tensors are the means or the model's own frozen weights."""
        model = self._island.model
        means = {id(p): mean for p, mean in self._parameter_means()}
        there: dict[int, Any] = {id(b): self._buffers[name] for name, b in model.named_buffers() if is_dense(b)}
        for p in model.parameters():
            if id(p) in means or type(p) is nn.Parameter:
                there[id(p)] = nn.Parameter(means.get(id(p), p.data), p.requires_grad)
            else:  # quantised, with attributes of its own
                there[id(p)] = p
        self._is_lent = True
        twin = make_evaluation_copy(model, there)
        layer: Any
        for layer in twin.modules():
            if hasattr(type(layer), "merge") and hasattr(type(layer), "get_base_layer"):
                layer.merge = partial(_merge_into_copies, layer)
        return twin

    def state_dict(self) -> dict[str, Any]:
        """The mean, with the training model's keys and tensor types."""
        model = self._island.model
        if not isinstance(self._island, Shards):
            return self.model().state_dict()
        self._is_lent = True
        own = model.state_dict(keep_vars=True)
        means = {id(p): mean for p, mean in self._parameter_means()}
        means |= {id(b): self._buffers[name] for name, b in model.named_buffers()}
        return {n: _like(t, means.get(id(t), held(t))) if isinstance(t, Tensor) else t for n, t in own.items()}

    def load(self) -> LoadedMean:
        """Load the mean into the training model. No send may be reading the parameters meanwhile."""
        model = self._island.model
        masks = _pruning_masks(model)
        buffers = [
            (model.get_submodule(name.rpartition(".")[0]), name.rpartition(".")[2], self._buffers[name])
            for name, buffer in model.named_buffers()
            if role_of(held(buffer)) is not Role.OWN and name not in masks
        ]
        return LoadedMean(self._parameter_means(), buffers)

    @torch.no_grad()
    def _share(self) -> None:
        flats = [torch.zeros_like(block.x) for block in self._blocks]
        pieces = [each for block, flat in zip(self._blocks, flats, strict=True) for each in block.pieces(flat)]
        for name, piece in pieces:
            piece.copy_(self._trained[name])
        self._island.share(list(enumerate(flats)))
        for name, piece in pieces:
            self._trained[name].copy_(piece)
        self._island.share_buffers(list(self._buffers.values()))


class LoadedMean:
    """Puts the mean into the training model, and keeps the local values that it displaces.

    Args:
        parameters: each with its mean.
        buffers: the module, name and mean of each.
    """

    def __init__(
        self, parameters: Sequence[tuple[nn.Parameter, Tensor]], buffers: Sequence[tuple[nn.Module, str, Tensor]]
    ) -> None:
        self._parameters = [(p, held(p).clone(), mean) for p, mean in parameters if not torch.equal(held(p), mean)]
        self._buffers = [(m, name, m.get_buffer(name), m.get_buffer(name).clone(), mean) for m, name, mean in buffers]
        self._load()

    def _load(self) -> None:
        for p, _, mean in self._parameters:
            held(p).data.copy_(mean)  # through .data, so that it does not count as a write
        for _, _, buffer, _, mean in self._buffers:
            fill(buffer, mean)

    def restore(self) -> None:
        """Put the local values back, except into parameters that have been written meanwhile."""
        self._parameters = [(p, local, mean) for p, local, mean in self._parameters if _same(held(p), mean)]
        for p, local, _ in self._parameters:
            held(p).data.copy_(local)
        for module, name, buffer, local, _ in self._buffers:
            fill(buffer, local)
            if name in own_buffers(module):
                own_buffers(module)[name] = buffer  # which a forward pass may have replaced

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """`restore` for a while."""
        self.restore()
        try:
            yield
        finally:
            self._load()


async def mean_copy(world: World, tensor: Tensor, tag: Tag) -> Tensor:
    """The mean of a floating-point `tensor` over all peers, as a new tensor like it."""
    work, dtype = Work("mean", lane="serve"), torch.promote_types(real(tensor).dtype, torch.float32)
    value = await world.run(partial(real(tensor).to, world.device, dtype, copy=True), work)
    await mean_of(world, value, world.peers, tag)
    mean = torch.empty_like(tensor)
    await world.run(partial(write_real, mean, value), work)
    return mean


def _merge_into_copies(layer: Any, *args: Any, **kwargs: Any) -> Any:
    """The ``merge`` of a peft layer in the mean model. That writes frozen weights, which the training model shares."""
    for p in layer.get_base_layer().parameters():
        if type(p) is nn.Parameter:  # peft replaces quantised ones
            p.data = p.data.clone()
    return type(layer).merge(layer, *args, **kwargs)


def _pruning_masks(model: nn.Module) -> list[str]:
    """The names of the buffers that `torch.nn.utils.prune` has added."""
    parameters = {name for name, _ in model.named_parameters(remove_duplicate=False)}
    return [n for n, _ in model.named_buffers() if n.endswith("_mask") and f"{n[: -len('_mask')]}_orig" in parameters]


def _same(a: Tensor, b: Tensor) -> bool:
    return (a.dtype, a.device) == (b.dtype, b.device) and torch.equal(a, b)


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
        "or they are updated without an optimizer"
    )


def _like(p: Any, value: Tensor) -> Tensor:
    """`value` as the local shard of a DTensor laid out like `p`; unchanged if `p` is a plain tensor."""
    if not hasattr(p, "device_mesh"):
        return value
    from torch.distributed.tensor import DTensor

    return DTensor.from_local(value, p.device_mesh, p.placements, run_check=False, shape=p.shape, stride=p.stride())
