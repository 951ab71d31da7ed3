"""Training loops as users write them; `runners` runs them.

A loop is a generator that yields where it would call ``optimizer.step()``: the optimizer's index and the call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import torch
import torch.utils.checkpoint
from torch import Tensor, nn

Step = tuple[int, Callable[[], Any]]


@dataclass
class Place:
    """What a loop is given. `nets` are the models to call, wrapped or not."""

    rank: int
    n: int
    nets: list[Any]
    optimizers: list[torch.optim.Optimizer]
    no_sync: Callable[[], AbstractContextManager[None]] = nullcontext
    losses: list[float] = field(default_factory=list)

    def batch(self, t: int, m: int = 0, size: int = 12) -> tuple[Tensor, Tensor]:
        """This process's part of batch (t, m)."""
        x = torch.randn(size, 6, generator=torch.Generator().manual_seed(100 * t + m), dtype=torch.float64)
        y = x.sum(1, keepdim=True).sin()
        part = slice(self.rank * size // self.n, (self.rank + 1) * size // self.n)
        return x[part], y[part]

    def numbers(self, size: int) -> Tensor:
        """This process's samples of a joined batch."""
        return torch.arange(self.rank * size // self.n, (self.rank + 1) * size // self.n)


def net(*widths: int) -> nn.Sequential:
    layers: list[nn.Module] = []
    for a, b in pairwise(widths):
        layers += [nn.Linear(a, b), nn.Tanh()]
    return nn.Sequential(*layers[:-1]).double()


def adamw(*models: nn.Module) -> list[torch.optim.Optimizer]:
    return [torch.optim.AdamW(model.parameters(), lr=1e-2, weight_decay=0.1) for model in models]


def plain(place: Place) -> Iterator[Step]:
    """The usual order, clipping by the global norm, a schedule."""
    (model,), (optimizer,) = place.nets, place.optimizers
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 8)
    for t in range(5):
        x, y = place.batch(t)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        yield 0, optimizer.step
        schedule.step()


def zero_after(place: Place) -> Iterator[Step]:
    """Gradients are zeroed in place, after the step."""
    (model,), (optimizer,) = place.nets, place.optimizers
    for t in range(4):
        x, y = place.batch(t)
        nn.functional.mse_loss(model(x), y).backward()
        yield 0, optimizer.step
        model.zero_grad(set_to_none=False)


def never_zeroed(place: Place) -> Iterator[Step]:
    """Odd, but a plain loop may: gradients pile up over steps."""
    (model,), (optimizer,) = place.nets, place.optimizers
    for t in range(3):
        x, y = place.batch(t)
        nn.functional.mse_loss(model(x), y).backward()
        yield 0, optimizer.step


def accumulation(place: Place, quiet: Sequence[bool] = (True, True, False)) -> Iterator[Step]:
    (model,), (optimizer,) = place.nets, place.optimizers
    for t in range(4):
        optimizer.zero_grad()
        for m, is_quiet in enumerate(quiet):
            x, y = place.batch(t, m)
            with place.no_sync() if is_quiet else nullcontext():
                (nn.functional.mse_loss(model(x), y) / len(quiet)).backward()
        if not quiet[-1]:  # else gradients are this worker's own until the step
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        yield 0, optimizer.step


def accumulation_loud(place: Place) -> Iterator[Step]:
    return accumulation(place, (False, False, False))


def accumulation_silent(place: Place) -> Iterator[Step]:
    return accumulation(place, (True, True, True))


def accumulation_wrong_way(place: Place) -> Iterator[Step]:
    return accumulation(place, (False, True, True))


def scaled(place: Place, clip: bool = False) -> Iterator[Step]:
    """In step 2 the first worker's gradient is infinite."""
    (model,), (optimizer,) = place.nets, place.optimizers
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2)
    for t in range(6):
        x, y = place.batch(t)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        if t == 2 and place.rank == 0:
            loss = loss * torch.tensor(float("inf"))
        scaler.scale(loss).backward()
        if clip:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        yield 0, lambda: scaler.step(optimizer)
        scaler.update()
        place.losses.append(scaler.get_scale())


def scaled_and_clipped(place: Place) -> Iterator[Step]:
    return scaled(place, clip=True)


def scaled_in_kernel(place: Place) -> Iterator[Step]:
    """The optimizer's own kernel unscales and skips."""
    return scaled(place)


def checkpointed(place: Place) -> Iterator[Step]:
    """Re-entrant checkpointing: a backward pass inside another one, with parameters used by both."""
    (wrapper,), (optimizer,) = place.nets, place.optimizers
    model = getattr(wrapper, "module", wrapper)
    for t in range(3):
        x, y = place.batch(t)
        optimizer.zero_grad()
        inner = torch.utils.checkpoint.checkpoint(model[:2], x.requires_grad_(), use_reentrant=True)
        loss = nn.functional.mse_loss(model[2:](inner), y) + model[0](x).square().mean()
        loss.backward()
        yield 0, optimizer.step


def gan(place: Place) -> Iterator[Step]:
    """Two backward passes through D in its step; G's pass leaves unwanted gradients in D."""
    (g, d), (g_optimizer, d_optimizer) = place.nets, place.optimizers
    bce = nn.functional.binary_cross_entropy_with_logits
    for t in range(4):
        x, _ = place.batch(t)
        fake = g(place.batch(t, 1)[0][:, :3])
        d_optimizer.zero_grad()
        real_score = d(x)
        bce(real_score, torch.ones_like(real_score)).backward()
        fake_score = d(fake.detach())
        bce(fake_score, torch.zeros_like(fake_score)).backward()
        yield 1, d_optimizer.step
        g_optimizer.zero_grad()
        score = d(fake)
        bce(score, torch.ones_like(score)).backward()
        yield 0, g_optimizer.step


def contrastive(place: Place) -> Iterator[Step]:
    """Two forward passes and one backward pass; a probe without gradients before the first step."""
    (model,), (optimizer,) = place.nets, place.optimizers
    with torch.no_grad():
        model(place.batch(0)[0])
    for t in range(4):
        x, _ = place.batch(t)
        a, b = model(x), model(x.flip(1))
        optimizer.zero_grad()
        ((a - b).square().mean() + (a + b - 1).square().mean()).backward()
        yield 0, optimizer.step


def cadences(place: Place) -> Iterator[Step]:
    """One model, two optimizers, of which one steps every second time."""
    (model,), (often, seldom) = place.nets, place.optimizers
    for t in range(4):
        x, y = place.batch(t)
        nn.functional.mse_loss(model(x), y).backward()
        yield 0, often.step
        often.zero_grad()
        if t % 2:
            yield 1, seldom.step
            seldom.zero_grad()


class Odd(nn.Module):
    """A frozen layer, a head that is never used, one that most steps do not use, and a convolution in channels-last."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.norm = nn.BatchNorm1d(6, affine=False)
        self.frozen = nn.Linear(6, 6).requires_grad_(False)
        self.head, self.never, self.seldom = nn.Linear(6, 1), nn.Linear(6, 1), nn.Linear(6, 1)

    def forward(self, x: Tensor, use: bool) -> Tensor:
        self.norm(x)
        h = self.conv(x.reshape(-1, 2, 1, 3).expand(-1, -1, 2, -1).contiguous()).flatten(1)
        h = h + self.frozen(h)
        return self.head(h) + (self.seldom(h) if use else 0.0)


def odd(place: Place) -> Iterator[Step]:
    (model,), (optimizer,) = place.nets, place.optimizers
    for t in range(4):
        x, y = place.batch(t)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x, t == 2), y).backward()
        yield 0, optimizer.step


class Words(nn.Module):
    """An embedding with sparse gradients before a linear layer; samples that are not `known` have none."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(40, 3, sparse=True), nn.Linear(3, 1)

    def forward(self, words: Tensor, known: Tensor) -> Tensor:
        h = self.head.weight.new_ones(len(words), 3)
        if known.any():
            h = h.masked_scatter(known[:, None], self.embed(words[known]))
        return self.head(h)


def sparse(place: Place) -> Iterator[Step]:
    """In step 1 only the first half of the joined batch uses the embedding."""
    (model,), (lazy, usual) = place.nets, place.optimizers
    for t in range(4):
        x, y = place.batch(t)
        model.zero_grad()
        words = (x[:, 0] * 100).long() % 40
        nn.functional.mse_loss(model(words, (place.numbers(12) < 6) | (t != 1)), y).backward()
        yield 0, lazy.step
        yield 1, usual.step


class Heads(nn.Module):
    """One trunk; the first half of a joined batch goes to one head, the second to another or to none, nothing to the
    third head and to `spare`."""

    def __init__(self) -> None:
        super().__init__()
        self.spare, self.trunk = nn.Linear(1, 1), nn.Linear(6, 5)
        self.heads = nn.ModuleList(nn.Linear(5, 1) for _ in range(3))

    def forward(self, x: Tensor, place: Tensor, second: bool) -> Tensor:
        h = self.trunk(x).tanh()
        parts: list[tuple[Tensor, Callable[[Tensor], Tensor]]] = [
            (h[place < 6], self.heads[0]),
            (h[place >= 6], self.heads[1] if second else lambda part: part.sum(1, keepdim=True)),
        ]
        return torch.cat([head(part) for part, head in parts if len(part)])


def heads(place: Place) -> Iterator[Step]:
    """Two processes use a head each, but for step 1, in which the second uses none. Heads have their own optimizer."""
    (model,), optimizers = place.nets, place.optimizers
    for t in range(4):
        x, y = place.batch(t)
        model.zero_grad()
        nn.functional.mse_loss(model(x, place.numbers(12), t != 1), y).backward()
        yield 0, optimizers[0].step
        yield 1, optimizers[1].step


class Precisions(nn.Module):
    """A layer in bfloat16 between two in float32."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(6, 9), nn.Linear(9, 8).bfloat16(), nn.Linear(8, 1)

    def forward(self, x: Tensor) -> Tensor:
        h = self.middle(self.first(x.float()).tanh().bfloat16())
        return self.last(h.float().tanh()).double()


def precisions(place: Place) -> Iterator[Step]:
    return plain(place)


def masked(place: Place) -> Iterator[Step]:
    """Every process has another number of valid targets, in step 1 the first one none."""
    (model,), (optimizer,) = place.nets, place.optimizers
    for t in range(4):
        x, y = place.batch(t)
        valid = x[:, 0] > (x[:, 1] if t != 1 else 0.0)
        if t == 1 and place.rank == 0:
            valid[: 12 // 2] = False
        model.batch_weight = valid.sum()
        optimizer.zero_grad()
        if valid.any():
            nn.functional.mse_loss(model(x[valid]), y[valid]).backward()
        yield 0, optimizer.step


def shaped(place: Place) -> Iterator[Step]:
    """An optimizer that is not elementwise: it looks at each parameter as a whole."""
    return plain(place)


class WholeNorm(torch.optim.Optimizer):
    """Each parameter's step has the length ``lr``."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {"lr": 1e-2})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.sub_(p.grad / p.grad.norm(), alpha=group["lr"])


class Uneven:
    """Two workers with self-weights 0.9, 0.6, 0.9: each step's weights must be applied to that step's values."""

    fixed = directed = False

    def period(self, peers: Sequence[str], island: Any) -> int:
        return 2

    def takes(self, peers: Sequence[str], island: Any, t: int, me: str) -> dict[str, float]:
        own = (0.9, 0.6)[t % 2]
        return {peer: own if peer == me else 1.0 - own for peer in peers}

    def gives(self, peers: Sequence[str], island: Any, t: int, me: str) -> list[str]:
        return [peer for peer in peers if peer != me]

    def group(self, peers: Sequence[str], island: Any, t: int, me: str) -> None:
        return None


def build(name: str) -> tuple[list[nn.Module], list[torch.optim.Optimizer]]:
    """The models and optimizers of loop `name`."""
    torch.manual_seed(3)
    if name == "gan":
        models: list[nn.Module] = [net(3, 7, 6), net(6, 5, 1)]
        return models, adamw(*models)
    if name == "odd":
        model: nn.Module = Odd().double()
        return [model], adamw(model)
    if name == "heads":
        model = Heads().double()
        return [model], [*adamw(model.heads), torch.optim.AdamW([*model.spare.parameters(), *model.trunk.parameters()])]
    if name == "precisions":
        model = Precisions()
        return [model], [torch.optim.SGD(model.parameters(), lr=1.0)]
    if name == "sparse":
        model = Words().double()
        return [model], [torch.optim.SparseAdam(model.embed.parameters(), lr=0.1), *adamw(model.head)]
    model = net(6, 9, 8, 1)
    if name == "cadences":
        return [model], [
            torch.optim.SGD(model[:2].parameters(), lr=0.1, momentum=0.9),
            torch.optim.Adam(model[2:].parameters()),
        ]
    if name == "scaled_in_kernel":
        return [model], [torch.optim.AdamW(model.parameters(), lr=1e-2, fused=True)]
    if name == "shaped":
        return [model], [WholeNorm(model.parameters())]
    return [model], adamw(model)


LOOPS: dict[str, Callable[[Place], Iterator[Step]]] = {
    loop.__name__: loop
    for loop in (
        plain,
        zero_after,
        never_zeroed,
        accumulation,
        accumulation_loud,
        accumulation_silent,
        accumulation_wrong_way,
        scaled,
        scaled_and_clipped,
        scaled_in_kernel,
        checkpointed,
        gan,
        contrastive,
        cadences,
        odd,
        sparse,
        masked,
        heads,
        precisions,
        shaped,
    )
}
