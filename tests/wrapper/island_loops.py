"""Loops with DDP or FSDP2 within islands and gossip between them, and their reference implementations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from shoal import DecentralizedDataParallel
from shoal.errors import UserError
from shoal.topology import matrix
from shoal.utils import registry
from wrapper.loops import WAITS
from wrapper.user_loops import Place, adamw, net

Values = dict[str, Tensor]
Mixing = tuple[str, dict[str, Any]]
GOSSIP: Mixing = ("gossip", {})
STEPS, PARTS = 5, 2


def build() -> tuple[nn.Sequential, torch.optim.Optimizer]:
    torch.manual_seed(3)
    model = net(6, 9, 8, 1)
    model[2].bias.requires_grad_(False)  # type: ignore[union-attr]
    return model, adamw(model)[0]


def steps(place: Place, model: Any, after: Callable[[int], None], first: int = 0, last: int = STEPS) -> None:
    """Accumulation and clipping."""
    (optimizer,) = place.optimizers
    for t in range(first, last):
        optimizer.zero_grad()
        for m in range(PARTS):
            x, y = place.batch(t, m)
            if m < PARTS - 1:
                with place.no_sync():
                    (nn.functional.mse_loss(model(x), y) / PARTS).backward()
            else:
                (nn.functional.mse_loss(model(x), y) / PARTS).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        after(t)


def islands(
    rank: int, size: int, inside: int, kind: str, topology: str | None, cut: int = 0, mixing: Mixing = GOSSIP
) -> Any:
    """The local values after every step, the final mean, consensus distance, drift, and the buckets that this process
    carries. With `cut`, it resumes from a checkpoint at that step."""
    distributed.init_process_group("gloo")
    try:
        return _islands(rank, size, inside, kind, topology, cut, mixing)
    finally:
        distributed.destroy_process_group()


def _wrap(model: nn.Sequential, kind: str, mesh: Any) -> Any:
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model, process_group=mesh["inside"].get_group())
    fully_shard(model[0], mesh=mesh["inside"])
    return fully_shard(model, mesh=mesh["inside"])


def _islands(rank: int, size: int, inside: int, kind: str, topology: str | None, cut: int, mixing: Mixing) -> Any:
    mesh = init_device_mesh("cpu", (size // inside, inside), mesh_dim_names=("between", "inside"))
    after: list[Values] = []
    saved: dict[str, Any] = {}
    for first, last in ((0, cut), (cut, STEPS)):
        if first == last:
            continue
        model, _ = build()
        with torch.no_grad():
            for p in model.parameters():
                p.add_(float(rank // inside))  # the first island's values are to be everybody's
        net_ = _wrap(model, kind, mesh)
        optimizer = adamw(net_)[0]
        settings: dict[str, Any] = {"topology": topology, "bucket_bytes": 300, **_settings(mixing), **WAITS}
        with DecentralizedDataParallel(net_, optimizer, process_group=mesh, **settings) as wrapped:
            if saved:
                wrapped.load_state_dict(saved["model"])
                optimizer.load_state_dict(saved["optimizer"])
                wrapped.load_training_state(saved["training"])
            place = Place(rank, size, [wrapped], [optimizer], no_sync=wrapped.no_sync)
            steps(place, wrapped, lambda t, w=wrapped: after.append(_whole(w.state_dict())), first, last)
            saved = {
                "model": {name: t.clone() for name, t in wrapped.state_dict().items()},
                "optimizer": optimizer.state_dict(),
                "training": wrapped.training_state(),
            }
            mean = _whole(wrapped.mean_state_dict())
            carried = [number for number, _ in enumerate(wrapped._replica.blocks) if wrapped._island.carries(number)]
            apart = (wrapped.consensus_distance, wrapped.drift)
    return after, mean, apart, carried


def _settings(mixing: Mixing) -> dict[str, Any]:
    return {"mixing": mixing[0], "options": mixing[1]}


def alone(rank: int, size: int, inside: int, topology: str | None, mixing: Mixing) -> Any:
    """One process per island: its values after every step with the mean gradient of the island's members."""
    model, optimizer = build()
    settings: dict[str, Any] = {"topology": topology, "bucket_bytes": 300, **_settings(mixing), **WAITS}
    after: list[Values] = []
    with DecentralizedDataParallel(model, optimizer, **settings) as wrapped:
        for t in range(STEPS):
            gradients = _island_gradient(model, t, size, range(rank * inside, (rank + 1) * inside))
            for p, gradient in zip(model.parameters(), gradients, strict=True):
                p.grad = gradient
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            after.append(_whole(wrapped.state_dict()))
        mean = _whole(wrapped.mean_state_dict())
    return after, mean


def _whole(state: dict[str, Any]) -> Values:
    return {name: (t.full_tensor() if hasattr(t, "full_tensor") else t).detach().clone() for name, t in state.items()}


def reference(size: int, inside: int, topology: str) -> list[list[Values]]:
    """Every island's values after every step: x_i <- sum_j W_ij(t) x_j, then a step by its members' mean gradient."""
    count = size // inside
    peers = [f"rank-{i * inside}" for i in range(count)]
    shape, where = registry.strategy("topology", topology)(), dict.fromkeys(peers, 0)
    made = [build() for _ in range(count)]
    out: list[list[Values]] = []
    for t in range(STEPS):
        gradients = [
            _island_gradient(model, t, size, range(i * inside, (i + 1) * inside)) for i, (model, _) in enumerate(made)
        ]
        w = matrix(shape, peers, where, t)
        old = [[p.detach().clone() for p in model.parameters()] for model, _ in made]
        for i, (model, optimizer) in enumerate(made):
            for k, p in enumerate(model.parameters()):
                if not p.requires_grad:
                    continue
                mixed = torch.zeros_like(p)
                for j in range(count):
                    if w[i][j]:
                        mixed.add_(old[j][k], alpha=float(w[i][j]))
                with torch.no_grad():
                    p.copy_(mixed)
                p.grad = gradients[i][k]
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        out.append([{name: v.clone() for name, v in model.state_dict().items()} for model, _ in made])
    return out


def _island_gradient(model: nn.Module, t: int, size: int, members: range) -> list[Tensor | None]:
    found: list[list[Tensor | None]] = []
    for rank in members:
        model.zero_grad()
        for m in range(PARTS):
            x, y = Place(rank, size, [], []).batch(t, m)
            (nn.functional.mse_loss(model(x), y) / PARTS).backward()
        found.append([None if p.grad is None else p.grad / len(members) for p in model.parameters()])
    return [
        None if parts[0] is None else torch.stack([g for g in parts if g is not None]).sum(0)
        for parts in zip(*found, strict=True)
    ]


def said(rank: int, case: str) -> str:
    distributed.init_process_group("gloo")
    try:
        mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("between", "inside"))
        _mistake(case, mesh)
    except UserError as error:
        return str(error)
    finally:
        distributed.destroy_process_group()
    return "nothing"


def _mistake(case: str, mesh: Any) -> None:
    model, optimizer = build()
    settings: dict[str, Any] = {"process_group": mesh, **WAITS}
    wrapped: Any = model
    if case == "plain model":
        pass
    elif case == "one dimension":
        wrapped = nn.parallel.DistributedDataParallel(model)
        settings["process_group"] = mesh["inside"]
    elif case == "sharded, no mesh":
        wrapped = fully_shard(model, mesh=mesh["inside"])
        optimizer, settings["process_group"] = adamw(model)[0], None
    elif case == "other ranks":
        wrapped = nn.parallel.DistributedDataParallel(model, process_group=mesh["between"].get_group())
    elif case == "gradients":
        wrapped, settings["mixing"] = nn.parallel.DistributedDataParallel(model), "all-reduce"
    elif case == "asynchronous":
        wrapped, settings["mixing"] = nn.parallel.DistributedDataParallel(model), "ad-psgd"
    elif case == "partly sharded":
        fully_shard(model[0], mesh=mesh["inside"])
        optimizer = adamw(model)[0]
    elif case == "mean model":
        wrapped = fully_shard(model, mesh=mesh["inside"])
        optimizer = adamw(model)[0]
    with DecentralizedDataParallel(wrapped, optimizer, **settings) as ddp:
        if case == "mean model":
            ddp.mean_model()
