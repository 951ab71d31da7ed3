"""Two steps of Muon on a tiny model, for the self-test. A GPU takes them with lean state and offloaded weights."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal import memory, optim
from shoal.core.state import make_blocks
from shoal.core.state.block import step_each
from shoal.core.state.layout import plan_blocks
from shoal.core.state.storage import LeanHome
from shoal.core.world import Owners
from shoal.devices.gpu import autocast, generators_restored, is_gpu, synchronize, working_dtype
from shoal.memory import LeanKeeper
from shoal.planners.memory.lean_state import PLACES

WIDTH = 16
SAMPLES = 256
STEPS = 2
RATE = 0.1
"""It is so high that a second step from stale working copies would be clearly wrong."""


def changes(device: torch.device, precision: str) -> Tensor:
    """The changes of all weights, on the host. The default generators are left alone."""
    with generators_restored(torch.device("cpu")):
        torch.default_generator.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(3)))
        for weight in model.parameters():
            nn.init.orthogonal_(weight)
        inputs = torch.randn(SAMPLES, WIDTH).to(device)
    before = _weights(model)
    keeper = memory.make(PLACES[-1] if is_gpu(device) else "resident").keeper(device, Path(), _at_once(device))
    keeper.take(model, dict(model.named_parameters()), working_dtype(device, precision))
    blocks = make_blocks(
        model,
        plan_blocks(model, [], bucket_bytes=1, decay_of=lambda name, p: False),
        Owners(0, ("self-test",)),
        lambda flat, decay: optim.build("muon", [flat], lr=RATE, weight_decay=0.0, options={"eps": 1.0}),
        home=lambda spec: LeanHome(keeper) if isinstance(keeper, LeanKeeper) else None,
    )
    for _ in range(STEPS):
        with torch.enable_grad(), keeper.present(model, "trial"):
            with autocast(device, precision):
                outputs = model(inputs)
            outputs.float().square().mean().backward()
        for block in blocks:
            block.seal(1.0)
        step_each(blocks, 1.0)
    return _weights(model) - before


def _weights(model: nn.Module) -> Tensor:
    return torch.cat([weight.detach().flatten() for weight in model.parameters()])


def _at_once(device: torch.device) -> Callable[..., Callable[[], Any]]:
    def beside(transfer: Callable[[], Any], *_: object) -> Callable[[], Any]:
        result = transfer()
        synchronize(device)
        return lambda: result

    return beside
