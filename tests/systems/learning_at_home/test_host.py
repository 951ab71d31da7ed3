"""The expert server: its outputs, gradients and optimizer steps."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext

import pytest
import torch
from torch import Tensor, nn

from shoal.core.state import make_blocks
from shoal.core.state.layout import plan_blocks
from shoal.core.world import Owners, Tag, World, dense
from shoal.errors import BadMessage
from shoal.simulation.virtual.simulation import Simulation
from shoal.systems.learning_at_home.host import ASK, Ask, Expert, Host
from worlds.clusters import flat

RATE = 0.1


def module() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 3)).double()


def expert(net: nn.Module) -> Expert:
    """Trained by SGD."""
    specs = plan_blocks(net, [], bucket_bytes=1 << 20, decay_of=lambda name, p: p.ndim > 1)
    owners = Owners(0, ("p0000",))
    blocks = make_blocks(net, specs, owners, lambda flat, decay: torch.optim.SGD([flat], lr=9.0))
    return Expert(numel=sum(p.numel() for p in net.parameters()), module=net, blocks=tuple(blocks))


def answered(net: nn.Module, batches: Sequence[Sequence[Ask]], clip: float | None = None) -> list[Tensor]:
    """The host's answer to each request, serving `batches` one after another."""

    async def program(world: World) -> list[Tensor]:
        host = Host(world, {(0, 4): expert(net)}, rate=lambda t: RATE, clip=clip, within=nullcontext)
        answers = [await host.answer(asks, urgency=0) for asks in batches]
        return [body.tensors[0] for bodies in answers for body in bodies]

    return Simulation(flat(1)).run(program)["p0000"]


def ask(n: int, seed: int, weight: float | None = None) -> Ask:
    rng = torch.Generator().manual_seed(seed)
    tensors = [torch.randn(n, 3, generator=rng, dtype=torch.float64) for _ in range(1 if weight is None else 2)]
    return Ask(t=0, layer=0, asked=((4, n),), body=dense(*tensors), weight=weight)


def test_batched_backward_requests_make_one_optimizer_step() -> None:
    """It recomputes the forward pass, and steps with the mean gradient."""
    net = module()
    reference = module()
    asks = [ask(5, 1, weight=0.5), ask(2, 2, weight=0.25)]
    answers = answered(net, [asks])
    inputs = torch.cat([each.body.tensors[0] for each in asks]).requires_grad_()
    reference(inputs).backward(torch.cat([each.body.tensors[1] for each in asks]))
    assert inputs.grad is not None
    torch.testing.assert_close(torch.cat(answers), inputs.grad, rtol=1e-12, atol=1e-12)
    for p, expected in zip(net.parameters(), reference.parameters(), strict=True):
        assert expected.grad is not None
        torch.testing.assert_close(p.detach(), expected.detach() - RATE * expected.grad / 0.75, rtol=1e-12, atol=1e-12)


def test_batched_forward_requests_equal_separate_ones() -> None:
    asks = [ask(5, 1), ask(1, 2), ask(3, 3)]
    alone = [module()(each.body.tensors[0]) for each in asks]
    for answers, expected in zip(answered(module(), [asks]), alone, strict=True):
        torch.testing.assert_close(answers, expected.detach(), rtol=1e-12, atol=1e-12)


def test_large_gradients_are_clipped_and_non_finite_ones_skipped() -> None:
    net = module()
    before = module()
    overflowing = ask(2, 1, weight=1.0)
    overflowing.body.tensors[1][0, 0] = 1e308
    overflowing.body.tensors[1][1, 0] = 1e308
    answered(net, [[overflowing]])
    assert all(torch.equal(p, q) for p, q in zip(net.parameters(), before.parameters(), strict=True))
    answered(net, [[ask(9, 2, weight=1e-3)]], clip=0.5)
    moved = [(p - q).detach().flatten() for p, q in zip(net.parameters(), before.parameters(), strict=True)]
    assert float(torch.cat(moved).norm()) == pytest.approx(RATE * 0.5, rel=1e-5)


@pytest.mark.parametrize(
    ("part", "tensors", "why"),
    [
        ((0, 0, "", ((5, 2),)), [torch.ones(2, 3)], "not about the experts that are here"),
        ((0, 0, ""), [torch.ones(2, 3)], "not about the experts that are here"),
        ((0, 0, "", ((4, 0),)), [torch.ones(0, 3)], "not about the experts that are here"),
        ((0, 0, "x", ((4, 2),)), [torch.ones(2, 3)], "not about the experts that are here"),
        ((0, 0, "", ((4, 2),)), [torch.ones(3, 3)], "expected 1 of 2 rows"),
        ((0, 0, "0x1p+0", ((4, 2),)), [torch.ones(2, 3)], "expected 2 of 2 rows"),
        ((0, 0, "", ((4, 2),)), [torch.ones(2, 3) / 0], "not finite"),
    ],
)
def test_a_malformed_request_is_refused_and_names_its_sender(
    part: tuple[object, ...], tensors: list[Tensor], why: str
) -> None:
    async def program(world: World) -> None:
        if world.me == "p0001":
            await world.send("p0000", Tag(ASK, 3, part), dense(*tensors))  # type: ignore[arg-type]
            await world.sleep(1.0)
            return
        host = Host(world, {(0, 4): expert(module())}, rate=lambda t: RATE, clip=None, within=nullcontext)
        await host.serve()

    with pytest.raises(BadMessage, match=why) as refused:
        Simulation(flat(2)).run(program)
    assert refused.value.peer == "p0001"
