"""The per-process loops of `test_tensors`: models with every kind of tensor."""

from __future__ import annotations

import warnings
from typing import Any

import torch
from torch import Tensor, nn

from shoal import DecentralizedDataParallel
from shoal.errors import UserError
from wrapper.loops import WAITS

LEFT_ALONE = ("phases", "base", "taps", "table", "graph", "mask")


class Brought(nn.Module):
    """A frozen complex parameter and one in float8, beside a layer that trains. Buffers: one that torch conjugates
    lazily, one that repeats a row, a sparse one, one with infinities, and a history that grows."""

    def __init__(self) -> None:
        super().__init__()
        phases = torch.polar(torch.ones(4), torch.arange(4.0))
        self.layer = nn.Linear(4, 4)
        self.phases = nn.Parameter(phases, requires_grad=False)
        self.base = nn.Parameter(torch.randn(4, 4).to(torch.float8_e4m3fn), requires_grad=False)
        self.register_buffer("taps", phases.conj())
        self.register_buffer("table", torch.randn(4).expand(3, 4))
        self.register_buffer("graph", torch.diag(1 + torch.rand(4)).to_sparse_csr())
        self.register_buffer("mask", torch.full((4, 4), -torch.inf).triu(1))
        self.history: Tensor
        self.register_buffer("history", torch.zeros(0))

    def forward(self, x: Tensor) -> Tensor:
        y = self.layer(x) + x @ self.base.to(x.dtype)
        if self.training:
            self.history = torch.cat([self.history, y.detach().abs().max()[None]])
        return (y * self.phases * self.taps).abs() + self.table[0]

    def kept(self) -> list[Tensor]:
        """The tensors that must keep the first process's values on every process."""
        found = [getattr(self, name).detach() for name in LEFT_ALONE]
        return [(t.to_dense() if t.layout != torch.strided else t).to(torch.complex64) for t in found]


def step(ddp: Any, optimizer: torch.optim.Optimizer, x: Tensor) -> None:
    optimizer.zero_grad()
    ddp(x).square().mean().backward()
    optimizer.step()


def brought(rank: int, mixing: str) -> Any:
    """For each of two evaluations: the history buffer locally, in the mean model and inside `averaged`. Also whether
    all other tensors were unchanged in all three, the drift, and the warnings."""
    torch.manual_seed(rank)
    model = Brought()
    first = [t.clone() for t in model.kept()]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    found, same = [], []
    with (
        warnings.catch_warnings(record=True) as said,
        DecentralizedDataParallel(model, optimizer, mixing=mixing, drift_alarm=9.0, **WAITS) as ddp,
    ):
        warnings.simplefilter("always")
        begun = [t.clone() for t in model.kept()]
        for _ in range(2):
            for _ in range(2):
                step(ddp, optimizer, torch.randn(8, 4))
            mean: Any = ddp.mean_model()
            with ddp.averaged():
                inside = model.history.clone()
                same += [*zip(model.kept(), begun, strict=True)]
            same += [*zip(model.kept(), begun, strict=True), *zip(mean.kept(), begun, strict=True)]
            found.append((model.history.clone(), mean.history.clone(), inside))
        texts = [str(each.message) for each in said if each.category is UserWarning]
        return found, all(torch.equal(a, b) for a, b in same), first, begun, texts


class Codes(nn.Module):
    """A codebook that is set from the first batch, and a norm with statistics."""

    def __init__(self) -> None:
        super().__init__()
        self.scale, self.norm = nn.Parameter(torch.ones(4)), nn.BatchNorm1d(4, affine=False)
        self.register_buffer("codebook", torch.zeros(4, 4))

    def forward(self, x: Tensor) -> Tensor:
        self.norm(x)
        if not self.codebook.any():
            self.codebook.copy_(x[:4])
        return self.codebook[torch.cdist(x, self.codebook).argmin(1)] * self.scale


def codes(rank: int, mixing: str, alike: bool) -> tuple[float | None, float | None, list[str]]:
    """Distance, drift and warnings, with the codes in the same or a different order on each process."""
    model = Codes()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    data = (4 * torch.eye(4)).roll(0 if alike else rank, 0)
    with (
        warnings.catch_warnings(record=True) as said,
        DecentralizedDataParallel(model, optimizer, mixing=mixing, **WAITS) as ddp,
    ):
        warnings.simplefilter("always")
        model.norm(torch.randn(9, 4) * (1 + rank))
        step(ddp, optimizer, data)
        ddp.mean_model()
        return ddp.consensus_distance, ddp.drift, [str(each.message) for each in said]


def refused(rank: int, case: str) -> str:
    """The error message for an unsupported tensor."""
    model: Any = Brought()
    if case == "tied":
        model.head = nn.Linear(4, 4, bias=False)
        model.head.weight.data = model.layer.weight.data
    if case == "viewed":
        model.register_buffer("rows", model.layer.weight.data[:2])
    if case == "nested":
        model.register_buffer("ragged", torch.nested.nested_tensor([torch.ones(2), torch.ones(3)]))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    try:
        with DecentralizedDataParallel(model, optimizer, **WAITS) as ddp:
            for _ in range(1 + rank):  # the second process remembers more
                model(torch.randn(8, 4))
            ddp.mean_model()
        return "nothing"
    except UserError as error:
        return str(error)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
