"""Trains a small analytic problem with any synchronisation algorithm, in a simulation.

    from mixing.harness import Problem, train

The problem: worker i's loss in step t is ``sum(h/2 (x - c)^2 - r cos x)``, so its gradient is ``h (x - c) + r sin x``,
with h and c drawn for each worker and step, and r = 1 unless a test wants a quadratic. The model's parameters have
several shapes; x is all of them, flat.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, Literal, cast

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import BaseModel
from torch import Tensor, nn

from shoal.core.plan import BlockSpec
from shoal.core.state import Block, Gate, Watch, make_blocks, plan_blocks
from shoal.core.state.snapshot import capture, restore
from shoal.core.world import Members, Owners, Payload, Tag, Work, World, dense
from shoal.mixing import Context, Mixing
from shoal.mixing.all_reduce import AllReduce
from shoal.mixing.gossip import Gossip
from shoal.simulation.virtual.simulation import Simulation
from shoal.topology import Topology
from shoal.utils.registry import NoOptions, strategy
from worlds.clusters import flat

Array = NDArray[np.float64]
SHAPES = {"a": (3, 2), "b": (4,), "c": (2, 1, 2)}
D = 14
FLOPS = 3e7  # of one step; 30 ms on the clusters here
CLUSTER: dict[str, Any] = {"latency": 0.002, "bandwidth": 1e4}  # sending a bucket takes about as long as a step


@cache
def _drawn_terms(seed: int, t: int, i: int, size: int) -> tuple[Array, Array]:
    rng = np.random.default_rng([seed, t, i])
    return rng.uniform(0.2, 1.0, size), rng.normal(size=size)


@dataclass(frozen=True)
class Problem:
    """`n` workers' losses and starting points. `equal_start`: all begin with the same parameters. `ripple`: r."""

    n: int
    seed: int = 0
    equal_start: bool = False
    broken: Mapping[int, int] = field(default_factory=dict)  # step → worker whose gradient is infinite
    ripple: float = 1.0

    def terms(self, t: int, i: int) -> tuple[Array, Array]:
        h, c = _drawn_terms(self.seed, t, i, D)
        return h.copy(), c + (np.inf if self.broken.get(t) == i else 0.0)

    def gradient(self, t: int, i: int, x: Array) -> Array:
        h, c = self.terms(t, i)
        return h * (x - c) + self.ripple * np.sin(x)

    def start(self, i: int) -> Array:
        return np.random.default_rng([self.seed, 0 if self.equal_start else i]).normal(size=D)

    def starts(self) -> Array:
        return np.stack([self.start(i) for i in range(self.n)])


@dataclass(frozen=True)
class Spread(Problem):
    """Worker i starts at a common point plus ``ways[i]`` times a common vector."""

    ways: Sequence[float] = ()

    def start(self, i: int) -> Array:
        point, vector = np.random.default_rng(self.seed).normal(size=(2, D))
        return point + self.ways[i] * vector


class Lying:
    """A Byzantine worker's world: `spoil` rewrites the payload of every message that it sends."""

    def __init__(self, world: World, spoil: Callable[[Tag, Payload], Payload]) -> None:
        self._world, self._spoil = world, spoil

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    async def send(self, to: str, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        await self._world.send(to, tag, self._spoil(tag, body), priority=priority)

    async def collective(self, op: Literal["sum"], x: Tensor, peers: Sequence[str], tag: Tag, **more: Any) -> None:
        x.copy_(self._spoil(tag, dense(x)).tensors[0])
        await self._world.collective(op, x, peers, tag, **more)


def lied_to(
    mixing: Callable[[Context], Mixing], liar: str, spoil: Callable[[Tag, Payload], Payload]
) -> Callable[[Context], Mixing]:
    """`mixing` in which the messages of the peer `liar` are rewritten by `spoil`."""

    def make(context: Context) -> Mixing:
        world = cast(World, Lying(context.world, spoil)) if context.world.me == liar else context.world
        return mixing(replace(context, world=world))

    return make


def _parts(x: Array) -> Iterator[Array]:
    """The parameters in x, in their shapes."""
    start = 0
    for shape in SHAPES.values():
        stop = start + math.prod(shape)
        yield x[start:stop].reshape(shape)
        start = stop


class Model(nn.Module):
    """Parameters a, b, c that hold the vector x."""

    def __init__(self, x: Array, dtype: torch.dtype = torch.float64) -> None:
        super().__init__()
        for name, part in zip(SHAPES, _parts(x), strict=True):
            self.register_parameter(name, nn.Parameter(torch.tensor(part, dtype=dtype)))

    def backward(self, gradient: Array) -> None:
        """A backward pass that gives x this gradient. The loss's own graph would cost more than most mixings."""
        parts = [torch.from_numpy(part) for part in _parts(gradient)]
        torch.autograd.backward([*self._parameters.values()], parts)

    @property
    def x(self) -> Array:
        return np.concatenate([p.detach().double().numpy() for p in self._parameters.values()], axis=None)


Factory = Callable[[Sequence[nn.Parameter], bool], torch.optim.Optimizer]


def sgd(params: Sequence[nn.Parameter], decay: bool) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=0.1, foreach=False)


def adamw(params: Sequence[nn.Parameter], decay: bool) -> torch.optim.Optimizer:
    return torch.optim.AdamW(params, lr=0.05, weight_decay=0.1, foreach=False)


@dataclass(kw_only=True)
class Setting:
    """Training settings. `weights` are the workers' sample shares.

    A run's time grows with its `buckets`. There are 3 with one for each parameter, 2 with one for b and c, or 1.
    """

    mixing: Callable[[Context], Mixing] = Gossip
    options: BaseModel = field(default_factory=NoOptions)
    topology: Topology | str | None = "ring"
    optimizer: Factory = sgd
    steps: int = 6
    first: int = 0
    buckets: int = 2
    clip: float | None = None
    refuse_nonfinite: bool = True
    max_bad_steps: int = 3
    weights: Sequence[float] | None = None
    island_size: int = 1
    dtype: torch.dtype = torch.float64
    settle_each_step: bool = False
    cluster: Mapping[str, Any] = field(default_factory=lambda: dict(CLUSTER))
    simulation: Mapping[str, Any] = field(default_factory=dict)
    resume: Sequence[tuple[dict[str, Tensor], dict[str, int | float]]] | None = None


@dataclass
class Trained:
    """`xs`: X(first), …, X(first + steps), each [n, D], of the remaining workers. `saved`: their checkpoints."""

    xs: list[Array]
    saved: list[tuple[dict[str, Tensor], dict[str, int | float]]]
    simulation: Simulation


def topology_of(setting: Setting) -> Topology | None:
    return strategy("topology", setting.topology)() if isinstance(setting.topology, str) else setting.topology


def model_specs(buckets: int, dtype: torch.dtype = torch.float64) -> tuple[BlockSpec, ...]:
    """So many buckets of `Model`, in the order in which they become ready: the first parameter's is the last."""
    groups = {name: min(k, buckets - 1) for k, name in enumerate(SHAPES)}
    order = sorted(SHAPES, key=lambda name: -groups[name])
    model = Model(np.zeros(D), dtype)
    return plan_blocks(model, order, bucket_bytes=1 << 20, decay_of=lambda *_: True, group_of=groups.get)


def owners_of(n: int, island_size: int) -> Owners:
    return owned_by(Members(0, tuple(f"p{i:04d}" for i in range(n))), island_size)


def owned_by(members: Members, island_size: int) -> Owners:
    return Owners(members.epoch, members.peers, island={peer: number(peer) // island_size for peer in members.peers})


def number(peer: str) -> int:
    return int(peer[1:])


def weights_of(setting: Setting, n: int) -> list[float]:
    return list(setting.weights) if setting.weights is not None else [1.0] * n


def train(problem: Problem, setting: Setting) -> Trained:
    """Run all workers of `problem` in one virtual world."""
    simulation = Simulation(flat(problem.n, **setting.cluster), **setting.simulation)
    specs = model_specs(setting.buckets, setting.dtype)
    results = simulation.run(lambda world: _work(world, problem, setting, specs))
    stayed = [found for _, found in sorted(results.items()) if len(found[0]) == setting.steps + 1]
    histories, saved = zip(*stayed, strict=True)
    return Trained([np.stack(rows) for rows in zip(*histories, strict=True)], list(saved), simulation)


async def _work(
    world: World, problem: Problem, setting: Setting, specs: Sequence[BlockSpec]
) -> tuple[list[Array], tuple[Any, Any]]:
    """One worker's training loop, as the product's own worker does it."""
    i, members = number(world.me), world.members
    weight = weights_of(setting, problem.n)[i]
    model = Model(problem.start(i), setting.dtype)
    blocks = make_blocks(model, specs, owned_by(members, setting.island_size), partial(_optimizer, setting))
    if setting.resume is not None:
        restore(model, blocks, *setting.resume[i])
    watch = Watch(blocks)
    mixing = _mixing(world, blocks, setting)
    history = [model.x]
    for t in range(setting.first, setting.first + setting.steps):
        if await world.regroup(t) != members:
            await mixing.leave()
            members = world.members
            if world.me not in members.peers:
                return history, ({}, {})
            for block in blocks:
                block.owners = owned_by(members, setting.island_size)
            mixing = _mixing(world, blocks, setting)
        todo = await mixing.begin(t)
        if todo is not None:
            await _step(world, todo, problem, i, weight, model, blocks, watch, mixing)
        await mixing.end(t)
        history.append(model.x)
        if setting.settle_each_step:
            await mixing.settle()
    await mixing.leave()
    tensors, scalars = capture(model, blocks)
    return history, ({key: tensor.clone() for key, tensor in tensors.items()}, scalars)


def _optimizer(setting: Setting, flat: nn.Parameter, decay: bool) -> torch.optim.Optimizer:
    """The setting's optimizer without torch's profiler annotation, which takes as long as a step of this size."""
    optimizer = setting.optimizer([flat], decay)
    optimizer.step = partial(type(optimizer).step.__wrapped__, optimizer)
    return optimizer


def _mixing(world: World, blocks: Sequence[Block], setting: Setting) -> Mixing:
    gate = Gate(
        world,
        blocks,
        clip=setting.clip,
        refuse_nonfinite=setting.refuse_nonfinite,
        max_bad_steps=setting.max_bad_steps,
    )
    return setting.mixing(
        Context(world=world, blocks=blocks, gate=gate, topology=topology_of(setting), options=setting.options)
    )


async def _step(
    world: World,
    t: int,
    problem: Problem,
    i: int,
    weight: float,
    model: Model,
    blocks: Sequence[Block],
    watch: Watch,
    mixing: Mixing,
) -> None:
    by_key: dict[Hashable, Block] = {block.key: block for block in blocks}

    def compute(mark: Callable[[Hashable], None]) -> None:
        watch.begin()
        watch.arm(lambda block: block.seal(weight))
        with np.errstate(all="ignore"):  # some tests diverge
            model.backward(weight * problem.gradient(t, i, model.x))
        watch.flush()
        for block in blocks:
            mark(block.key)

    work = Work("backward", flops=FLOPS, marks={block.key: block.spec.ready for block in blocks})
    updates = [world.spawn(mixing.update(by_key[key], t), "update") async for key in world.reach(compute, work)]
    for update in updates:
        await update


__all__ = ["AllReduce", "Gossip", "Problem", "Setting", "Spread", "Trained", "adamw", "sgd", "train"]
