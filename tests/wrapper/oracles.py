"""Runs one loop under the wrapper and under its oracle: DDP for all-reduce, and torch's collectives for gossip."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, distributed, nn

from shoal import DecentralizedDataParallel
from wrapper.loops import WAITS, Loops
from wrapper.user_loops import Place, net

Values = dict[str, Tensor]
_last_group: list[object] = []


def run(loops: Loops, n: int, loop: Callable[..., Any], *args: Any) -> list[Any]:
    """`Loops.run`, raising the first process's error."""
    found = loops.run(n, loop, *args)
    for ending in found:
        if isinstance(ending, Exception):
            raise ending
    return found


@contextmanager
def process_group() -> Iterator[None]:
    distributed.init_process_group("gloo")
    try:
        yield
    finally:
        destroy_process_group()


def destroy_process_group() -> None:
    """Keeps the group alive until the next call. If DDP held its last reference, DDP's destructor would join Gloo's
    threads while holding the interpreter lock, which one of them may still need."""
    _last_group[:] = [distributed.group.WORLD]
    distributed.destroy_process_group()


@contextmanager
def recorded_warnings() -> Iterator[list[str]]:
    """The texts of the user warnings, once the context has ended."""
    texts: list[str] = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield texts
    texts += [str(each.message) for each in caught if each.category is UserWarning]


def model() -> nn.Sequential:
    torch.manual_seed(3)
    return net(6, 9, 8, 1)


def wrap(module: nn.Module, optimizer: Any, mixing: str, **settings: Any) -> Any:
    settings = {"bucket_bytes": 300, "drift_alarm": 9.0, **WAITS, **settings}
    return DecentralizedDataParallel(module, optimizer, mixing=mixing, **settings)


def loss(module: Any, rank: int, t: int, micro: int = 0, n: int = 2) -> Tensor:
    x, y = Place(rank, n, [], []).batch(t, micro)
    return nn.functional.mse_loss(module(x), y)


def steps(module: Any, optimizer: Any, rank: int, numbers: range, n: int = 2) -> None:
    for t in numbers:
        optimizer.zero_grad()
        loss(module, rank, t, n=n).backward()
        optimizer.step()


@torch.no_grad()
def average(tensors: Any) -> None:
    """In place, over all processes. Of parameters before a step, this is gossip between two processes."""
    for tensor in tensors:
        distributed.all_reduce(tensor)
        tensor /= distributed.get_world_size()


def values(module: nn.Module) -> Values:
    return {name.removeprefix("module."): p.detach().clone() for name, p in module.named_parameters()}


def mean_of(replicas: list[Values]) -> Values:
    return {name: torch.stack([each[name] for each in replicas]).mean(0) for name in replicas[0]}


def assert_close(found: Mapping[str, Tensor], expected: Mapping[str, Tensor], atol: float = 1e-12) -> None:
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=atol)


def distance(one: Values, other: Values) -> float:
    return max(float((one[name] - other[name]).abs().max()) for name in one)
