"""The wrapper on GPUs: beside torch's own, in mixed precision, compiled, and with captured graphs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from gpu.wrapping import Learned, with_ddp, wrapped
from wrapper.loops import Loops

pytestmark = [pytest.mark.system, pytest.mark.gpu]


def learned(loops: Loops, loop: Callable[..., Learned], *arguments: Any, n: int = 2) -> list[Learned]:
    found = loops.run(n, loop, *arguments)
    for each in found:
        assert isinstance(each, Learned), each
    return found


def assert_close(one: Learned, other: Learned, tolerance: float) -> None:
    for a, b in zip(one.parameters, other.parameters, strict=True):
        torch.testing.assert_close(a, b, rtol=tolerance, atol=tolerance)


def test_all_reduce_does_what_ddp_does(loops: Loops, device: str) -> None:
    mine, ddp = learned(loops, wrapped, [device], "all-reduce"), learned(loops, with_ddp, [device])
    assert_close(mine[0], mine[1], 0.0)
    assert_close(mine[0], ddp[0], 1e-4)


@pytest.mark.parametrize("mixing", ["gossip", "local-sgd", "one-bit-adam"])
def test_a_mixing_does_the_same_as_on_cpus(loops: Loops, device: str, mixing: str) -> None:
    there, here = learned(loops, wrapped, [device], mixing), learned(loops, wrapped, ["cpu"], mixing)
    for one, other in zip(there, here, strict=True):
        assert_close(one, other, 1e-3)
    assert there[0].mean is not None and there[1].mean is not None
    torch.testing.assert_close(there[0].mean, there[1].mean)


@pytest.mark.parametrize("mixing", ["all-reduce", "gossip"])
@pytest.mark.parametrize("how", ["compile", "bfloat16", "float16"])
def test_what_people_do_for_speed(loops: Loops, device: str, how: str, mixing: str) -> None:
    fast, plain = learned(loops, wrapped, [device], mixing, how), learned(loops, wrapped, [device], mixing)
    assert fast[0].losses == pytest.approx(plain[0].losses, rel=1e-3 if how == "compile" else 0.1, abs=0.02)
    if mixing == "all-reduce":
        assert_close(fast[0], fast[1], 0.0)


@pytest.mark.parametrize("mixing", ["all-reduce", "gossip"])
def test_captured_graphs(loops: Loops, card: str, mixing: str) -> None:
    """Captured once the model is wrapped, since that moves its parameters."""
    graphed, plain = learned(loops, wrapped, [card], mixing, "graph"), learned(loops, wrapped, [card], mixing)
    for one, other in zip(graphed, plain, strict=True):
        assert_close(one, other, 1e-4)
        assert one.mean is not None and other.mean is not None
        torch.testing.assert_close(one.mean, other.mean, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("mixing", ["all-reduce", "gossip"])
def test_two_cards(loops: Loops, cards: list[str], mixing: str) -> None:
    there, here = learned(loops, wrapped, cards, mixing), learned(loops, wrapped, ["cpu"], mixing)
    for one, other in zip(there, here, strict=True):
        assert_close(one, other, 1e-3)


def test_four_processes_share_a_card(loops: Loops, device: str) -> None:
    found = learned(loops, wrapped, [device], "gossip", n=4)
    assert all(each.losses[-1] < each.losses[0] for each in found)
