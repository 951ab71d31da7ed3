"""The per-process loops of `test_habits`."""

from __future__ import annotations

import copy
import time
import warnings
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from shoal import DecentralizedDataParallel
from shoal.errors import ShoalError, UserError
from wrapper.loops import WAITS
from wrapper.user_loops import Place, adamw, build


def idle(rank: int, scaled: bool, zeros: bool, told: bool) -> Any:
    """All-reduce with clipping, where the second process has no batch in step 1; also the mean's warnings.

    Args:
        zeros: gradients are zeroed, not dropped.
        told: that process calls `average_gradients` before clipping.
    """
    (model,), _ = build("plain")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0, enabled=scaled)
    with (
        warnings.catch_warnings(record=True) as warned,
        DecentralizedDataParallel(model, optimizer, mixing="all-reduce", **WAITS) as ddp,
    ):
        warnings.simplefilter("always")
        for t in range(3):
            optimizer.zero_grad(set_to_none=not zeros)
            if (rank, t) != (1, 1):
                x, y = Place(rank, 2, [], []).batch(t)
                scaler.scale(100 * nn.functional.mse_loss(ddp(x), y)).backward()
            elif told:
                ddp.average_gradients()
            if scaled:
                scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(ddp.parameters(), 0.1)
            scaler.step(optimizer)
            scaler.update()
        mean = [p.detach().clone() for p in ddp.mean_model().parameters()]
        found = [p.detach().clone() for p in ddp.parameters()]
        return found, mean, ddp.drift, [str(each.message) for each in warned]


class Odd(nn.Module):
    """A model with state other than trained parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.online = nn.Linear(6, 1, dtype=torch.float64)
        self.target = copy.deepcopy(self.online).requires_grad_(False)
        self.register_buffer("turns", torch.polar(torch.ones(3), torch.arange(3.0)))
        self.register_buffer("passes", torch.tensor(0))
        self.temperature = 1.0
        self.epoch = 0

    def forward(self, x: Tensor) -> Tensor:
        self.passes = self.passes + 1  # another tensor every time
        out = self.online(x)
        self.penalty = out.square().mean()  # keeps its graph
        return out

    def get_extra_state(self) -> int:
        return self.epoch

    def set_extra_state(self, state: int) -> None:
        self.epoch = state


def odd(rank: int, mixing: str) -> list[tuple[dict[str, Any], dict[str, Any], float, int]]:
    """After each of two epochs: the local and mean state, its temperature, and the pass count after an evaluation."""
    torch.manual_seed(0)
    model = Odd()
    optimizer = torch.optim.SGD(model.online.parameters(), lr=0.1)
    found = []
    with DecentralizedDataParallel(model, optimizer, mixing=mixing, drift_alarm=9.0, **WAITS) as ddp:
        for t in range(2):
            x, y = Place(rank, 2, [], []).batch(t)
            optimizer.zero_grad()
            nn.functional.mse_loss(ddp(x), y).backward()
            optimizer.step()
            with torch.no_grad():
                for slow, fast in zip(model.target.parameters(), model.online.parameters(), strict=True):
                    slow.data = 0.5 * slow.data + 0.5 * fast.data
            model.temperature, model.epoch = 0.5**t, t + 1
            mean: Any = ddp.mean_model()
            mine = copy.deepcopy(dict(ddp.state_dict()))
            with ddp.averaged():
                ddp(x)
            found.append((mine, copy.deepcopy(dict(mean.state_dict())), mean.temperature, int(model.passes)))
    return found


class Ascent(torch.optim.SGD):
    """Sharpness-aware minimisation as it is commonly written: the closure is for the second pass."""

    def step(self, closure: Any = None) -> Any:  # type: ignore[override]
        with torch.no_grad():
            for p in self.param_groups[0]["params"]:
                p.add_(p.grad, alpha=0.05)
        with torch.enable_grad():
            closure()
        return super().step()


def stranger(rank: int, mixing: str) -> str:
    """The error for a second optimizer that the wrapper was not given."""
    model = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 1)).double()
    known, unknown = (torch.optim.SGD(part.parameters(), lr=0.05) for part in model)
    with DecentralizedDataParallel(model, known, mixing=mixing, **WAITS) as ddp:
        x, y = Place(rank, 2, [], []).batch(0)
        nn.functional.mse_loss(ddp(x), y).backward()
        known.step()
        try:
            unknown.step()
        except UserError as error:
            return str(error)
    return "nothing"


def told(rank: int, case: str) -> str:
    """The error message for a mistake."""
    (model,), (optimizer,) = build("plain")
    x, y = Place(rank, 2, [], []).batch(0)
    ddp = None
    try:
        if case == "closure that comes late":
            optimizer = Ascent(model.parameters(), lr=0.1)
        ddp = DecentralizedDataParallel(model, optimizer, mixing="all-reduce", **{**WAITS, "wait_deadline": 2.0})

        def closure() -> float:
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(ddp(x), y)
            loss.backward()
            return float(loss)

        if case == "closure that comes late":
            closure()
            optimizer.step(closure)
        if case == "copied":
            torch.optim.swa_utils.AveragedModel(ddp)
        if case == "saved":
            torch.save(ddp, "/dev/null")
        if case == "mean of one":
            if rank == 0:
                ddp.mean_model()
            time.sleep(4.0)
        if case == "two steps":
            state = {**ddp.training_state(), "steps": [3 + rank]}
            ddp.load_training_state(state)
        return "nothing"
    except ShoalError as error:
        return str(error)
    finally:
        if ddp is not None:
            error = None if case in ("copied", "saved") else ValueError()
            ddp.__exit__(type(error) if error else None, error, None)


def again(rank: int) -> list[Tensor]:
    """An error ends a run; the same model and optimizer then step alone, and begin another one."""
    (model,), (optimizer,) = build("plain")
    x, y = Place(rank, 2, [], []).batch(0)
    for fails in (True, False):
        try:
            with DecentralizedDataParallel(model, optimizer, **WAITS) as ddp:
                for _ in range(2):
                    optimizer.zero_grad()
                    nn.functional.mse_loss(ddp(x), y).backward()
                    optimizer.step()
                if fails:
                    raise StopIteration
        except StopIteration, ShoalError:
            optimizer.step()
    return [p.detach().clone() for p in model.parameters()]


def one_file(rank: int, mixing: str, options: dict[str, Any]) -> tuple[bool, bool]:
    """Must each process save its own checkpoint, before and after a step?"""
    (model,), _ = build("plain")
    (optimizer,) = adamw(model)
    with DecentralizedDataParallel(model, optimizer, mixing=mixing, options=options, **WAITS) as ddp:
        x, y = Place(rank, 2, [], []).batch(0)
        nn.functional.mse_loss(ddp(x), y).backward()
        optimizer.step()
        return ddp.own_checkpoint, len(ddp.training_state()["memory"]) > 0


def shaped(rank: int, topology: Any, options: dict[str, Any]) -> float:
    """Distance from the mean after a gossip step that averages all peers completely."""
    (model,), (optimizer,) = build("plain")
    with DecentralizedDataParallel(model, optimizer, topology=topology, options=options, **WAITS) as ddp:
        optimizer.step()
        ddp.mean_model()
        assert ddp.consensus_distance is not None
        return ddp.consensus_distance


def switched(rank: int) -> tuple[list[Tensor], list[str]]:
    """Three steps of gossip with Adam, and three of all-reduce from each process's own checkpoint."""
    saved: dict[str, Any] = {}
    (model,), _ = build("plain")
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        for mixing in ("gossip", "all-reduce"):
            (optimizer,) = adamw(model)
            with DecentralizedDataParallel(model, optimizer, mixing=mixing, **WAITS) as ddp:
                if saved:
                    ddp.load_state_dict(saved["model"])
                    optimizer.load_state_dict(saved["optimizer"])
                    ddp.load_training_state(saved["training"])
                for t in range(3):
                    x, y = Place(rank, 2, [], []).batch(t)
                    optimizer.zero_grad()
                    nn.functional.mse_loss(ddp(x), y).backward()
                    optimizer.step()
                parts = {
                    "model": ddp.state_dict(),
                    "optimizer": optimizer.state_dict(),
                    "training": ddp.training_state(),
                }
                saved = copy.deepcopy(parts)
                ddp.mean_model()
    return [p.detach().clone() for p in model.parameters()], [str(each.message) for each in warned]


def written(rank: int, folder: str) -> tuple[list[str], list[str]]:
    """Names in safetensors files of the wrapper's state and of the model's after the end."""
    (model,), (optimizer,) = build("plain")
    with DecentralizedDataParallel(model, optimizer, **WAITS) as ddp:
        save_file(ddp.state_dict(), f"{folder}/{rank}")
    save_file(model.state_dict(), f"{folder}/{rank}-end")
    return sorted(load_file(f"{folder}/{rank}")), sorted(load_file(f"{folder}/{rank}-end"))


def shared(rank: int) -> tuple[list[Tensor], str]:
    """An encoder that the actor's optimizer trains and the critic reads, by gossip; and a second one that wants it."""
    torch.manual_seed(0)
    encoder = nn.Linear(6, 4).double()
    actor, critic = (nn.Sequential(encoder, nn.Linear(4, 1).double()) for _ in range(2))
    acts = torch.optim.SGD(actor.parameters(), lr=0.1)
    with DecentralizedDataParallel(actor, acts, **WAITS) as one:

        def step(model: nn.Module, optimizer: torch.optim.Optimizer, t: int) -> None:
            x, y = Place(rank, 2, [], []).batch(t)
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()

        step(one, acts, 0)
        judges = torch.optim.SGD(critic[1].parameters(), lr=0.1)
        with DecentralizedDataParallel(critic, judges, **WAITS) as other:
            for t in range(1, 4):
                step(one, acts, t)
                step(other, judges, t)
        try:
            DecentralizedDataParallel(critic, torch.optim.SGD(critic.parameters(), lr=0.1), **WAITS)
            said = "nothing"
        except UserError as error:
            said = str(error)
        return [p.detach().clone() for p in one.mean_model().parameters()], said


def rounded(rank: int, share: float) -> tuple[float | None, int]:
    """Drift, and how many warnings there are, if the second process's weights are off by this share, up or down."""
    torch.manual_seed(0)
    model = nn.Linear(100, 100)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with (
        warnings.catch_warnings(record=True) as warned,
        DecentralizedDataParallel(model, optimizer, mixing="all-reduce", **WAITS) as ddp,
    ):
        warnings.simplefilter("always")
        with torch.no_grad():
            model.weight.mul_(1.0 + rank * share * torch.randn(100, 100))
        ddp.mean_model()
        return ddp.drift, len(warned)


def segments(rank: int, saving: bool) -> tuple[list[Tensor], int]:
    """All-reduce of layers that are skipped by chance, so differently per process, each a segment of re-entrant
    checkpointing if `saving`: parameters at the end, and the bytes that the steps have sent.

    In the first step nobody uses a layer twice; in the last one the first process does."""
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Sequential(nn.Linear(6, 6), nn.Tanh()) for _ in range(4)).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    used = [[(0, 1, 2, 3), (3,), (0, 1, 0, 2)], [(0, 2, 3), (0, 1, 2), (1, 2, 3)]][rank]
    with DecentralizedDataParallel(model, optimizer, mixing="all-reduce", bucket_bytes=300, **WAITS) as ddp:
        before = ddp._world.sent_bytes
        for t, layers in enumerate(used):
            x, _ = Place(rank, 2, [], []).batch(t)
            x.requires_grad_()
            optimizer.zero_grad()
            for k in layers:
                x = checkpoint(model[k], x, use_reentrant=True) if saving else model[k](x)  # type: ignore[assignment]
            x.square().mean().backward()
            nn.utils.clip_grad_norm_(ddp.parameters(), 0.1)
            optimizer.step()
        return [p.detach().clone() for p in model.parameters()], ddp._world.sent_bytes - before
