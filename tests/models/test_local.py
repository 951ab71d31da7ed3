"""Local learning, compared with a manual computation."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.errors import UserError
from shoal.models import local
from shoal.models.gpt import GPT, rotations
from shoal.models.losses import classification, next_token

GPT_LAYERS = ("embed", "dropout", "blocks.0", "blocks.1", "blocks.2", "blocks.3", "norm", "head")


def gpt(parts: int) -> GPT:
    torch.manual_seed(1)
    model = GPT(vocab=11, sequence=6, layers=4, width=8, heads=2, tied=False).double()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.3 * torch.randn_like(parameter))
    local.attach(model, next_token, words(1), local.ends(GPT_LAYERS, parts), local.head)
    return model.double()


def words(samples: int) -> tuple[Tensor, Tensor]:
    drawn = torch.Generator().manual_seed(5)
    return torch.randint(11, (samples, 6), generator=drawn), torch.randint(11, (samples, 6), generator=drawn)


def gradients(model: nn.Module) -> dict[str, Tensor]:
    return {name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None}


@pytest.mark.parametrize("parts", [2, 3, 4])
def test_a_part_learns_by_its_own_loss_alone(parts: int) -> None:
    model, (ids, targets) = gpt(parts), words(3)
    total, weight = local.LocalLoss(next_token)(model, (ids, targets))
    total.backward()
    found = gradients(model)
    assert set(found) == {name for name, _ in model.named_parameters()}

    model.zero_grad()
    heads = dict(zip(model.local_heads.after, model.local_heads, strict=True))  # type: ignore[arg-type, call-overload]
    x = model.embed(ids)
    for k, block in enumerate(model.blocks):
        x = block(x, rotations(6, 4, like=x))
        if (head := heads.get(f"blocks.{k}")) is not None:
            F.cross_entropy(head(x).flatten(0, 1), targets.flatten(), reduction="sum").backward()
            x = x.detach()
    last = F.cross_entropy(model.head(model.norm(x)).flatten(0, 1), targets.flatten(), reduction="sum")
    last.backward()
    expected = gradients(model)
    assert (float(total.detach()), int(weight)) == (float(last.detach()), 18)
    assert max(float((found[name] - expected[name]).abs().max()) for name in expected) < 1e-12


def test_only_the_last_part_is_asked_where_nothing_is_learned() -> None:
    model, batch = gpt(3), words(2)
    with torch.no_grad():
        total, _ = local.LocalLoss(next_token)(model, batch)
        assert torch.equal(total, next_token(model, batch)[0])
        assert torch.equal(total, next_token(local.detach(model), batch)[0])
    assert not any("local" in name for name, _ in model.named_parameters())


def test_a_classifier_of_pictures_gets_heads_by_itself() -> None:
    net = nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Conv2d(4, 6, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(6, 5)
    )
    batch = torch.randn(3, 1, 8, 8), torch.tensor([0, 4, 2])
    local.attach(net, classification, batch, ("0", "2"), local.head)
    total, _ = local.LocalLoss(classification)(net, batch)
    total.backward()
    assert [tuple(head.out.weight.shape) for head in net.local_heads] == [(5, 4), (5, 6)]  # type: ignore[union-attr]
    assert all(p.grad is not None and p.grad.abs().sum() > 0 for p in net.parameters())


class Shared(nn.Module):
    """The embedding is tied to the output head."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.middle = nn.Embedding(7, 4), nn.Linear(4, 4)
        self.out = nn.Linear(4, 7, bias=False)
        self.out.weight = self.embed.weight

    def forward(self, ids: Tensor) -> Tensor:
        return self.out(self.middle(self.embed(ids)))


@pytest.mark.parametrize(("after", "own"), [("middle", True), ("embed", True)])
def test_what_two_parts_share_becomes_each_ones_own(after: str, own: bool) -> None:
    model = Shared()
    local.attach(model, next_token, (torch.zeros(1, 3, dtype=torch.int64),) * 2, (after,), local.head)
    assert (model.out.weight is not model.embed.weight) == own
    assert torch.equal(model.out.weight, model.embed.weight)


def test_what_cannot_be_cut_into_parts_is_refused() -> None:
    with pytest.raises(UserError, match="only 4 layers to split"):
        local.ends(GPT_LAYERS, 5)
    with pytest.raises(UserError, match="no such module"):
        local.attach(Shared(), next_token, (torch.zeros(1, 3, dtype=torch.int64),) * 2, ("nowhere",), local.head)
    with pytest.raises(UserError, match="no built-in head"):
        local.head(torch.zeros(1, 5, 4), torch.zeros(1, 3, 4))
