"""Compatibility rules for synchronisation algorithms, used by planners, the wrapper and composite algorithms.

    for reason in unfit("dmsgd", traits_of("dmsgd", options), Setting(optimizers=[("adamw", {})])): ...

Each rule is stated once, so that all callers refuse the same choices with the same message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel

from shoal.mixing._protocol import HeavyBall, Outer, Traits
from shoal.utils import registry


def traits_of(name: str, options: BaseModel | None) -> Traits:
    """The traits of the algorithm `name` with these options."""
    find = getattr(registry.load("mixing", name), "traits", None)
    return registry.strategy("mixing", name).traits if find is None else find(options)


ROUNDS = 128
"""Rounds simulated by `spread`; the first quarter is discarded."""
TINY = 1e-12
EXACT = 1e-9
"""The rounding error of an eigenvalue."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The circumstances in which an algorithm is to run. Omitted fields are not checked.

    Args:
        topology: whether a topology is given.
        period: the topology's period, in steps.
        weights: step → the topology's W, [n, n].
        optimizers: each local optimizer's name, as in a job, and its non-default options.
        times: the job key, if any, that compares the workers' step times.
        stages: devices hold pipeline stages.
        pools: a micro-batch may use any replica of a stage.
        grouped: other buckets of the model use another algorithm.
        islands: the algorithm runs between the islands of `hierarchical`.
        loop: it runs in the wrapper, around the user's training loop.
        open: the run is elastic.
        averaged_inside: in the wrapper, torch first averages gradients within each island.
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
    """An incompatibility: the offending job key, the problem, and a hint (`mend`)."""

    key: str
    why: str
    mend: str


GLOBAL_CODEC = Reason(
    "mixing.codec",
    "compressed deltas can only be averaged over all workers: neighbours start from different points",
    'leave mixing.topology out, or write mixing.name = "choco"',
)


def unfit(name: str, traits: Traits, to: Setting) -> Iterator[Reason]:
    """Every reason why the algorithm `name`, with these traits, cannot run in the setting `to`."""
    if to.loop:
        yield from _in_a_loop(traits, to)
    if to.stages:
        yield from _of_stages(traits)
    if to.pools and not (traits.replicas_equal and traits.gradients):
        why = "micro-batches may use any replica of a stage, so all replicas must hold the same weights"
        yield Reason("mixing.name", why, 'write "all-reduce"')
    if to.grouped and traits.rests:
        hint = "use this algorithm for the whole model, or choose another"
        yield Reason("mixing.name", "it lets workers skip steps, which is impossible for only some buckets", hint)
    if to.islands:
        yield from _of_islands(traits)
    if to.open and not traits.reforms:
        why = f"workers may fail in mid-step, after which {name} cannot be rebuilt among the survivors"
        yield Reason("mixing.name", why, f'write "{_elastic_alternative(traits)}"')
    yield from _with_optimizers(name, traits, to)
    yield from _with_topology(name, traits, to)
    if to.times and traits.rests:
        why = f"{name} lets workers skip steps, so their step times cannot be compared"
        yield Reason(to.times, why, "leave it out, or choose another algorithm")


def _elastic_alternative(traits: Traits) -> str:
    """The most similar algorithm that supports elastic runs."""
    if traits.gradients or traits.replicas_equal:
        return "all-reduce"
    return "gossip" if traits.topology else "diloco"


def _with_topology(name: str, traits: Traits, to: Setting) -> Iterator[Reason]:
    key = "mixing.topology"
    if traits.topology and to.topology is False:
        yield Reason(key, f"{name} needs a topology", f"write one of {', '.join(registry.names('topology'))}")
    if to.topology and not traits.topology and not traits.topology_optional:
        yield Reason(key, f"{name} has no topology", "leave it out")
    if to.topology and traits.global_codec:
        yield GLOBAL_CODEC
    if traits.constant_weights and to.period > 1:
        why = f"it changes from step to step, and {name} requires a constant topology"
        yield Reason(key, why, 'write a constant one, such as "complete"')
    if traits.outer and to.weights and spread(traits.outer, to.weights, to.period) > 1.0:
        why = "with this much momentum workers would diverge on this topology, even without gradients"
        yield Reason("mixing.outer_momentum", why, "lower it or outer_lr")
    if traits.heavy_ball and to.weights and (growth := heavy_ball_spread(traits.heavy_ball, to.weights(0))) > 1 + EXACT:
        why = f"on this topology the workers' distances would grow {growth:.2f} times per step, even without gradients"
        yield Reason("mixing.shared", why, 'lower it or mixing.momentum, or write mixing.topology = "complete"')


def heavy_ball_spread(rule: HeavyBall, w: NDArray[np.float64]) -> float:
    """The largest growth per step of a mode of the constant `w`, without gradients. That of the mean is 1.

    The mode with the eigenvalue λ grows by the roots of z² - (λ + c) z + c, where c = β (ω λ + 1 - ω).
    """
    eigenvalues = np.linalg.eigvals(w).astype(complex)
    carried = rule.momentum * (rule.shared * eigenvalues + 1 - rule.shared)
    half = (eigenvalues + carried) / 2
    root = np.sqrt(half**2 - carried)
    return float(np.abs([half + root, half - root]).max())


def spread(outer: Outer, weights: Callable[[int], NDArray[np.float64]], period: int) -> float:
    """The asymptotic growth per round of the workers' disagreement without gradients; below 1 they converge."""
    w = weights(0)
    anchor = np.random.default_rng(0).normal(size=(len(w), 4))
    momentum = np.zeros_like(anchor)
    growth = []
    for t in range(ROUNDS):
        w = weights(t) if period > 1 else w
        anchor = anchor - anchor.mean(0)
        momentum = momentum - momentum.mean(0)
        size = float(np.hypot(np.linalg.norm(anchor), np.linalg.norm(momentum)))
        if size < TINY:
            return 0.0  # exact consensus
        growth.append(size)
        anchor = anchor / size
        momentum = momentum / size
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
                yield Reason(key, f"{name} implements AdamW itself", hint)
            for option in sorted(set(options) - {"betas", "eps"}):
                yield Reason(f"optimizer.{option}", f"{name} has no such option", "leave it out")


def _of_stages(traits: Traits) -> Iterator[Reason]:
    """A pipeline stage must compute in every step. An island cannot sum the gradients of some stages and average the
    rest, because its devices would clip by different norms."""
    hint = 'write plan.name = "data-parallel", or choose another algorithm'
    if traits.rests:
        yield Reason("mixing.name", "it lets workers skip steps, which the stages of a pipeline cannot do", hint)
    if traits.islands:
        yield Reason("mixing.name", "it needs an island's devices to hold whole models, not pipeline stages", hint)


def _of_islands(traits: Traits) -> Iterator[Reason]:
    reasons = {
        "it exchanges gradients, not parameters": traits.gradients or traits.replicas_equal,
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
        why = "this algorithm lets workers skip steps, which a training loop cannot do"
        if traits.gradients:
            why = "mean gradients come a step late, and a loop's optimizer steps with those of its own backward pass"
        if traits.shards:
            why = "each worker updates only some parameters, but a loop's optimizer steps all of them"
        if traits.islands:
            inside = "DistributedDataParallel or fully_shard inside, and a mesh of two dimensions"
            why = f"in a training loop, torch provides the islands: {inside}"
        yield Reason(key, why, "use it in a job")
    if to.averaged_inside and (traits.gradients or traits.owns_optimizer):
        hint = "give DistributedDataParallel all processes, or fully_shard a mesh of two dimensions"
        yield Reason(key, "this algorithm averages gradients, which torch already does inside an island", hint)
    if to.averaged_inside and traits.asynchronous:
        hint = "choose a synchronous algorithm between islands"
        yield Reason(key, "an island's processes would average at different times", hint)
