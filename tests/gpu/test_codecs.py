"""Codecs on a GPU: nothing is looked at by the host, and packets are those of a CPU."""

from __future__ import annotations

import pkgutil
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from compress.test_codecs import DTYPES, NAMES, normal, rng, same
from shoal import compress
from shoal.compress import Packet, _device, parse, top_k

EVERY = [*NAMES, "low-rank/4"]
SIZES = [1, 9, 257, 20_000]


@cache
def codec_modules() -> list[ModuleType]:
    return [import_module(found.name) for found in pkgutil.iter_modules(compress.__path__, "shoal.compress.")]


def patch(monkeypatch: pytest.MonkeyPatch, name: str, value: Any) -> None:
    """In every module of codecs that has it."""
    for module in codec_modules():
        if hasattr(module, name):
            monkeypatch.setattr(module, name, value)


class NoCopies(TorchDispatchMode):
    """Nothing that the host has made comes to another device, which would make it wait, but single numbers."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        made = func(*args, **(kwargs or {}))
        tensors = [x for x in pytree.tree_leaves((args, kwargs, made)) if isinstance(x, Tensor) and x.ndim]
        if len({x.device for x in tensors}) > 1:
            raise RuntimeError(f"{func} copies between {tensors[0].device} and another device")
        return made


@pytest.mark.system
@pytest.mark.parametrize("name", EVERY)
def test_no_value_is_looked_at(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """A tensor that has only a shape cannot be looked at, nor brought together with one of the host."""
    patch(monkeypatch, "seed_of", lambda generator: 5)
    patch(monkeypatch, "uniform", lambda like, generator: torch.rand_like(like))
    patch(monkeypatch, "to_device", lambda x, device: torch.empty(x.shape, device=device))
    codec = parse(name)
    with NoCopies():
        for dtype in DTYPES:
            for numel in SIZES:
                x = torch.empty(numel, dtype=dtype, device="meta")
                packet = codec.encode(x, rng())
                found = codec.decode(packet, x)
                assert {part.device for part in packet.parts} == {x.device} == {found.device}
                assert (found.shape, found.dtype) == (x.shape, dtype)


@pytest.mark.system
def test_selection_per_token_needs_no_host_and_equals_that_of_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    x = torch.randn(7, 16, generator=rng()).round()
    expected = top_k.largest_per_row(x, 24)
    with NoCopies():
        assert top_k.largest_per_row(torch.empty(7, 16, device="meta"), 24).shape == (24,)
    patch(monkeypatch, "at_hand", lambda x: False)
    assert torch.equal(top_k.largest_per_row(x, 24), expected)


def test_a_look_is_noticed() -> None:
    x = torch.empty(3, device="meta")
    with NoCopies():
        for look in (lambda: bool(x.any()), x.cpu, x.tolist, x.nonzero, lambda: torch.ones(3).to(x.device)):
            with pytest.raises((RuntimeError, NotImplementedError)):
                look()


def values(kind: str, numel: int, dtype: torch.dtype) -> Tensor:
    x = normal((numel,), dtype)
    if kind == "equals":
        return x.round()
    if kind == "zeros":
        return torch.zeros_like(x)
    if kind in ("nan", "inf"):
        x[numel // 2] = float(kind)
    return x


@pytest.mark.system
@pytest.mark.parametrize("kind", ["normal", "equals", "zeros", "nan", "inf"])
@pytest.mark.parametrize("name", [name for name in EVERY if not name.endswith("random")])
def test_the_way_of_a_gpu_gives_the_same_packets(monkeypatch: pytest.MonkeyPatch, name: str, kind: str) -> None:
    codec = parse(name)
    for dtype in DTYPES:
        for numel in SIZES:
            x = values(kind, numel, dtype)
            packet = codec.encode(x, rng())
            found = codec.decode(packet, x)
            with monkeypatch.context() as there:
                patch(there, "at_hand", lambda x: False)
                other = codec.encode(x, rng())
                assert all(map(alike, packet.parts, other.parts, strict=True))
                assert alike(found, codec.decode(other, x))


def alike(a: Tensor, b: Tensor) -> bool:
    """Equal to the bit, but for which NaN it is."""
    if a.is_floating_point() and bool(a.isnan().any()):
        return a.shape == b.shape and torch.equal(a.nan_to_num(9.0), b.nan_to_num(9.0))
    return same(a, b)


NONSENSE = [("int8/256", 0, -128), ("int8/256", 1, -1.0), ("sign", 1, -1.0), ("fp16", 1, 9000), ("random-k/0.5", 1, -1)]
NONSENSE += [("top-k/0.5", 1, 255), ("top-k/0.01", 1, 200), ("top-k/0.01", 1, -3)]


@pytest.mark.parametrize(("name", "part", "value"), NONSENSE)
def test_nonsense_is_refused_or_nan(monkeypatch: pytest.MonkeyPatch, name: str, part: int, value: float) -> None:
    codec, x = parse(name), normal((600,))
    parts = [each.clone() for each in codec.encode(x, rng()).parts]
    parts[part].view(-1)[-1] = value % 65_536 if parts[part].dtype == torch.uint16 else value
    with pytest.raises(ValueError):
        codec.decode(Packet(tuple(parts)), x)
    patch(monkeypatch, "at_hand", lambda x: False)
    assert bool(codec.decode(Packet(tuple(parts)), x).isnan().any())


def test_what_is_drawn_on_a_gpu_is_of_the_same_seed_everywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = rng(3), rng(3)
    assert [_device.seed_of(first) for _ in range(3)] == [_device.seed_of(second) for _ in range(3)]
