"""Runs the loops of `user_loops`: wrapped in real processes, or in one process as a reference.

`wrapped` makes each optimizer call that a loop yields. `lockstep` first advances all workers' loops to that call and
applies gossip by hand: that optimizer's parameters become W(t) X(t). Neither depends on the wrapper's internals.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.utils.checkpoint
from torch import Tensor

from shoal import DecentralizedDataParallel
from shoal.topology import matrix
from shoal.utils import registry
from wrapper.loops import WAITS
from wrapper.user_loops import LOOPS, Place, build


def state(models: Sequence[Any], place: Place) -> dict[str, Tensor]:
    out = {
        f"{k}.{name}": t.detach().clone() for k, model in enumerate(models) for name, t in model.state_dict().items()
    }
    return {**out, "losses": torch.tensor(place.losses)}


def wrapped(
    rank: int,
    n: int,
    name: str,
    mixing: str,
    bucket_bytes: int = 300,
    topology: str | None = None,
    collective: str = "ring",
) -> dict[str, Tensor]:
    """In a process of its own."""
    models, optimizers = build(name)
    split = [[optimizer] for optimizer in optimizers] if len(models) > 1 else [optimizers]
    settings: dict[str, Any] = {"mixing": mixing, "topology": topology, "bucket_bytes": bucket_bytes, **WAITS}
    settings["collective"] = collective
    nets = [DecentralizedDataParallel(m, o, **settings) for m, o in zip(models, split, strict=True)]
    place = Place(rank, n, nets, optimizers, no_sync=nets[0].no_sync)
    for _, step in LOOPS[name](place):
        step()
    found = state(nets, place)
    for each in nets:
        each.close()
    return found


def many(rank: int, n: int, cases: Sequence[tuple[Any, ...]]) -> list[dict[str, Tensor]]:
    return [wrapped(rank, n, *case) for case in cases]


def lockstep(n: int, name: str, topology: str) -> list[dict[str, Tensor]]:
    """Gossip over `n` copies in this process: x_i <- sum_j W_ij(t) x_j, then worker i's own optimizer steps."""
    peers = [f"rank-{k}" for k in range(n)]
    shape = registry.strategy("topology", topology)()
    island = dict.fromkeys(peers, 0)
    places = [Place(k, n, *build(name)) for k in range(n)]
    done = [0] * len(places[0].optimizers)
    for steps in zip(*(LOOPS[name](place) for place in places), strict=True):
        number = steps[0][0]
        w = matrix(shape, peers, island, done[number])
        held = [[p for g in place.optimizers[number].param_groups for p in g["params"]] for place in places]
        mixed = [[_mean([mine[k] for mine in held], w[i]) for k in range(len(held[0]))] for i in range(n)]
        for (_, step), mine, news in zip(steps, held, mixed, strict=True):
            with torch.no_grad():
                for p, value in zip(mine, news, strict=True):
                    p.copy_(value)
            step()
        done[number] += 1
    return [state(place.nets, place) for place in places]


def apart(models: Sequence[dict[str, Tensor]], names: Sequence[str]) -> tuple[float, float]:
    """Root mean square distance of `models` from their mean over the parameters `names`, and its share of the mean's
    norm."""
    flat = torch.stack([torch.cat([model[name].flatten() for name in names]) for model in models])
    distance = (flat - flat.mean(0)).square().sum(1).mean().sqrt()
    return float(distance), float(distance / flat.mean(0).norm())


def _mean(values: Sequence[Tensor], weights: Any) -> Tensor:
    """In the order of workers; two of them as lerp rounds it."""
    parts = [(value.detach(), float(weight)) for value, weight in zip(values, weights, strict=True) if weight]
    if len(parts) == 2 and parts[0][1] + parts[1][1] == 1.0:
        return torch.lerp(parts[0][0], parts[1][0], parts[1][1])
    total = torch.zeros_like(values[0])
    for value, weight in parts:
        total.add_(value, alpha=weight)
    return total


def joined(name: str) -> dict[str, Tensor]:
    """One process on the joined batch."""
    models, optimizers = build(name)
    place = Place(0, 1, models, optimizers)
    for _, step in LOOPS[name](place):
        step()
    return state(models, place)
