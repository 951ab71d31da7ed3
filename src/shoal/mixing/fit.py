"""Which mixing goes with what: asked by planners, by loops of one's own and by mixings of mixings.

    for reason in unfit("dmsgd", traits_of("dmsgd", options), Setting(optimizers=[("adamw", {})])): ...

A rule stands here once, so that all of them refuse the same choices in the same words.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel

from shoal.mixing._protocol import Outer, Traits
from shoal.utils import registry


def traits_of(name: str, options: BaseModel | None) -> Traits:
    """What the mixing `name` needs and allows with these options."""
    find = getattr(registry.load("mixing", name), "traits", None)
    return registry.strategy("mixing", name).traits if find is None else find(options)


ROUNDS = 128
"""Looked at to see whether workers come to agree; the first quarter is not counted."""
TINY = 1e-12


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """What a mixing is to go with. What is left out is not looked at.

    Args:
        topology: is one named?
        period: steps after which the topology's weights repeat themselves.
        weights: step → the topology's W, [n, n].
        optimizers: what takes the local steps: name as a job writes it, and the options that differ from the usual.
        times: the job's key that has the workers' times compared.
        stages: devices hold parts of a model.
        pools: a micro-batch may take any of the devices that hold a part.
        grouped: other blocks of the model have another mixing.
        islands: the workers are the islands of another mixing.
        loop: the steps are those of a training loop of one's own.
        open: workers may come, leave and be lost at any moment.
        averaged_inside: and torch averages gradients inside an island before.
    """

    topology: bool | None = None
    period: int = 1
    weights: Callable[[int], NDArray[np.float64]] | None = None
    optimizers: Sequence[tuple[str, Mapping[str, Any]]] = ()
    times: str = ""
    stages: bool = False
    pools: bool = False
    grouped: bool = False
    islands: bool = False
    loop: bool = False
    open: bool = False
    averaged_inside: bool = False


@dataclass(frozen=True, slots=True)
class Reason:
    """Why a mixing does not go with a setting: the job's key that is wrong, the problem, and what to write instead."""

    key: str
    why: str
    mend: str


def unfit(name: str, traits: Traits, to: Setting) -> Iterator[Reason]:
    """Every reason why the mixing `name`, which has these traits, does not go with it."""
    if to.loop:
        yield from _in_a_loop(traits, to)
    if to.stages:
        yield from _of_stages(traits)
    if to.pools and not (traits.replicas_equal and traits.gradients):
        why = "micro-batches go through any peer of a pool, so all of them must hold the same weights"
        yield Reason("mixing.name", why, 'write "all-reduce"')
    if to.grouped and traits.rests:
        hint = "write one of these for the whole model, or another mixing"
        yield Reason("mixing.name", "in it workers rest in some steps, which they cannot for some blocks alone", hint)
    if to.islands:
        yield from _of_islands(traits)
    if to.open and not traits.reforms:
        why = f"workers may be lost in mid-step, after which {name} cannot be built anew around the others"
        yield Reason("mixing.name", why, f'write "{_open_kin(traits)}"')
    yield from _with_optimizers(name, traits, to)
    yield from _with_topology(name, traits, to)
    if to.times and traits.rests:
        why = f"under {name} workers rest in some steps, and have no times to compare"
        yield Reason(to.times, why, "leave it out, or choose another mixing")


def _open_kin(traits: Traits) -> str:
    """The mixing nearest to one with these traits that can."""
    if traits.gradients or traits.replicas_equal:
        return "all-reduce"
    return "gossip" if traits.topology else "diloco"


def _with_topology(name: str, traits: Traits, to: Setting) -> Iterator[Reason]:
    key = "mixing.topology"
    if traits.topology and to.topology is False:
        yield Reason(key, f"{name} needs a topology", f"write one of {', '.join(registry.names('topology'))}")
    if to.topology and not traits.topology and not traits.topology_optional:
        yield Reason(key, f"{name} has no topology", "leave it out")
    if traits.constant_weights and to.period > 1:
        why = f"it changes from step to step, and {name} is sound only with one that does not"
        yield Reason(key, why, 'write one that does not, such as "complete"')
    if traits.outer and to.weights and spread(traits.outer, to.weights, to.period) > 1.0:
        why = "with so much momentum workers would run apart on this topology, even if none learnt anything"
        yield Reason("mixing.outer_momentum", why, "write less, or a smaller outer_lr")


def spread(outer: Outer, weights: Callable[[int], NDArray[np.float64]], period: int) -> float:
    """By which factor workers that learn nothing come to differ more in each round, in the long run; below 1 they
    agree."""
    w = weights(0)
    anchor = np.random.default_rng(0).normal(size=(len(w), 4))
    momentum, growth = np.zeros_like(anchor), []
    for t in range(ROUNDS):
        w = weights(t) if period > 1 else w
        anchor, momentum = anchor - anchor.mean(0), momentum - momentum.mean(0)
        size = float(np.hypot(np.linalg.norm(anchor), np.linalg.norm(momentum)))
        if size < TINY:
            return 0.0  # all agree at once
        growth.append(size)
        anchor, momentum = anchor / size, momentum / size
        delta = anchor - w @ anchor
        momentum = outer.momentum * momentum + delta
        anchor = anchor - outer.lr * (delta + outer.momentum * momentum if outer.nesterov else momentum)
    return float(np.exp(np.mean(np.log(growth[ROUNDS // 4 :]))))


def _with_optimizers(name: str, traits: Traits, to: Setting) -> Iterator[Reason]:
    key = "optimizer.name"
    if traits.asynchronous and len(to.optimizers) > 1:
        yield Reason(key, f"{name} steps all parameters at once", "give one optimizer with all parameters, in groups")
    for kind, options in to.optimizers:
        if traits.plain_sgd:
            why = f"{name} has its own momentum and its step must be x - lr g"
            plain = "give torch.optim.SGD without momentum"
            if kind != "sgd":
                yield Reason(key, why, plain if to.loop else 'write "sgd"')
            if options.get("momentum"):
                yield Reason("optimizer.momentum", why, plain if to.loop else "leave it out; set mixing.momentum")
        if traits.owns_optimizer:
            if kind != "adamw":
                write = "give torch.optim.AdamW" if to.loop else 'write optimizer.name = "adamw"'
                hint = f"{write}: lr, weight_decay, betas and eps are taken from it"
                yield Reason(key, f"{name} is an Adam of its own", hint)
            for option in sorted(set(options) - {"betas", "eps"}):
                yield Reason(f"optimizer.{option}", f"{name} knows no such option", "leave it out")


def _of_stages(traits: Traits) -> Iterator[Reason]:
    """A device that holds a part of the model computes in every step, and no island sums some of a model's gradients
    and averages the rest: its devices would clip by different norms."""
    hint = 'write plan.name = "data-parallel", or another mixing'
    if traits.rests:
        yield Reason("mixing.name", "in it devices rest in some steps, which stages of a pipeline cannot", hint)
    if traits.islands:
        yield Reason("mixing.name", "in it an island's devices hold equal models, not stages of one", hint)


def _of_islands(traits: Traits) -> Iterator[Reason]:
    reasons = {
        "gradients travel in it, not parameters": traits.gradients or traits.replicas_equal,
        "its workers never agree": not traits.agrees,
        "it is an optimizer itself": traits.owns_optimizer,
        "its workers do not take every step together": traits.asynchronous or traits.servers or traits.rests,
        "it has islands of its own": traits.islands,
    }
    hint = 'write "gossip", "local-sgd", "oldsgd" or "diloco"'
    yield from (Reason("mixing.between", why, hint) for why, true in reasons.items() if true)


def _in_a_loop(traits: Traits, to: Setting) -> Iterator[Reason]:
    key = "mixing.name"
    if not traits.lends:
        why = "this mixing lets workers rest, and a loop computes in every step"
        if traits.gradients:
            why = "mean gradients come a step late, and a loop's optimizer steps with those of its own backward pass"
        if traits.shards:
            why = "each worker steps some parameters for all, and a loop's optimizer steps all of them"
        if traits.islands:
            inside = "DistributedDataParallel or fully_shard inside, and a mesh of two dimensions"
            why = f"islands of a loop are torch's: {inside}"
        yield Reason(key, why, "use it in a job")
    if to.averaged_inside and (traits.gradients or traits.owns_optimizer):
        hint = "give DistributedDataParallel all processes, or fully_shard a mesh of two dimensions"
        yield Reason(key, "this mixing averages gradients, and inside an island torch does", hint)
    if to.averaged_inside and traits.asynchronous:
        hint = "give islands a mixing in which nobody is ahead"
        yield Reason(key, "an island's processes would average at different times", hint)
