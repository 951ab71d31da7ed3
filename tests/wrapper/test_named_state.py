"""Ways of saving that go by parameter names resume a wrapped model exactly."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import Tensor, distributed, nn
from torch.distributed import checkpoint
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

from shoal import DecentralizedDataParallel
from wrapper import oracles
from wrapper.loops import WAITS, Loops

pytestmark = pytest.mark.system

SAVED_AT, STEPS = 2, 5
OPTIONS = {
    "full": StateDictOptions(full_state_dict=True),
    "flat": StateDictOptions(flatten_optimizer_state_dict=True),
}


class Net(nn.Module):
    """It has a tied weight, and a parameter and buffers of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
        self.layers[2].weight = self.layers[0].weight
        self.scale = nn.Parameter(torch.ones(4))
        self.register_buffer("shift", torch.rand(4))
        self.register_buffer("mask", torch.ones(4), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        return (self.layers(x) * self.scale + self.shift) * self.mask


class Training:
    """A model, its optimizer and its wrapper. `root` is what the loop saves."""

    def __init__(self, rank: int, seed: int, form: str, mixing: str = "all-reduce") -> None:
        torch.manual_seed(seed)
        self.rank = rank
        self.model = Net()
        kind = torch.optim.SGD if form == "stateless" else torch.optim.AdamW
        self.optimizer = kind(self.model.named_parameters(), lr=0.1)
        self.wrapped: Any
        if form == "ddp":
            self.wrapped = nn.parallel.DistributedDataParallel(self.model)
        elif form == "island":
            mesh = distributed.init_device_mesh("cpu", (1, 2))
            inner = nn.parallel.DistributedDataParallel(self.model, process_group=mesh.get_group(1))
            self.wrapped = DecentralizedDataParallel(inner, self.optimizer, process_group=mesh, **WAITS)
        else:
            self.wrapped = DecentralizedDataParallel(self.model, self.optimizer, mixing=mixing, **WAITS)
        self.root = self.wrapped
        if form == "nested":
            self.root = nn.ModuleDict({"inner": self.wrapped})
        elif form == "compiled":
            self.root = torch.compile(self.wrapped, backend="eager")

    def train(self, first: int, last: int) -> dict[str, list[Any]]:
        for step in range(first, last):
            x = torch.randn(3, 4, generator=torch.Generator().manual_seed(10 * step + self.rank))
            self.wrapped(x).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return {name: tensor.tolist() for name, tensor in self.model.state_dict().items()}

    def state(self, options: StateDictOptions | None = None) -> dict[str, Any]:
        model, optimizer = get_state_dict(self.root, self.optimizer, options=options)
        return {"model": model, "optimizer": optimizer}

    def load(self, state: dict[str, Any], options: StateDictOptions | None = None) -> None:
        parts = {"model_state_dict": state["model"], "optim_state_dict": state["optimizer"]}
        set_state_dict(self.root, self.optimizer, **parts, options=options)

    def close(self) -> None:
        if isinstance(self.wrapped, DecentralizedDataParallel):
            self.wrapped.close()


def through_distributed_checkpoint(rank: int, folder: Path, saver: str, loader: str) -> tuple[Any, Any]:
    options = OPTIONS.get(loader)
    with oracles.process_group():
        first = Training(rank, 0, saver)
        first.train(0, SAVED_AT)
        checkpoint.save(first.state(options), checkpoint_id=folder)
        uninterrupted = first.train(SAVED_AT, STEPS)
        first.close()

        second = Training(rank, 1, loader)
        state = second.state(options)
        checkpoint.load(state, checkpoint_id=folder)
        second.load(state, options)
        resumed = second.train(SAVED_AT, STEPS)
        second.close()
    return resumed, uninterrupted


@pytest.mark.parametrize("form", ["plain", "full", "flat", "nested", "compiled", "island"])
def test_a_distributed_checkpoint_resumes_exactly(loops: Loops, tmp_path: Path, form: str) -> None:
    for resumed, uninterrupted in oracles.run(loops, 2, through_distributed_checkpoint, tmp_path, form, form):
        assert resumed == uninterrupted


@pytest.mark.parametrize(("saver", "loader"), [("ddp", "plain"), ("plain", "ddp")])
def test_distributed_checkpoints_are_interchangeable_with_ddp(
    loops: Loops, tmp_path: Path, saver: str, loader: str
) -> None:
    for resumed, uninterrupted in oracles.run(loops, 2, through_distributed_checkpoint, tmp_path, saver, loader):
        torch.testing.assert_close(resumed, uninterrupted, rtol=1e-5, atol=1e-6)


def reading_the_state(rank: int, form: str, reads: bool) -> tuple[Any, tuple[int, ...]]:
    with oracles.process_group():
        training = Training(rank, 0, form, mixing="gossip")
        training.train(0, SAVED_AT)
        if reads and rank == 0:
            training.state()
        values = training.train(SAVED_AT, STEPS)
        training.close()
    return values, training.wrapped.steps


def test_reading_the_state_of_a_stateless_optimizer_is_not_a_step(loops: Loops) -> None:
    """`get_state_dict` calls ``step()`` on an optimizer that has no state."""
    undisturbed = oracles.run(loops, 2, reading_the_state, "stateless", False)
    assert undisturbed[0][1] == (STEPS,)
    assert oracles.run(loops, 2, reading_the_state, "stateless", True) == undisturbed


def through_safetensors(rank: int, folder: Path) -> tuple[Any, Any]:
    file = str(folder / f"{rank}.safetensors")
    first = Training(rank, 0, "stateless")
    first.train(0, SAVED_AT)
    safetensors.torch.save_model(first.wrapped, file)
    uninterrupted = first.train(SAVED_AT, STEPS)
    first.close()

    second = Training(rank, 1, "stateless")
    safetensors.torch.load_model(second.wrapped, file)
    resumed = second.train(SAVED_AT, STEPS)
    second.close()
    return resumed, uninterrupted


def test_safetensors_saves_and_loads_a_wrapped_model(loops: Loops, tmp_path: Path) -> None:
    for resumed, uninterrupted in oracles.run(loops, 2, through_safetensors, tmp_path):
        assert resumed == uninterrupted
