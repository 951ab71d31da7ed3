"""What one owner of a block hands to another."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from core.state.building import adamw, blocks_of, step
from shoal.core.state import Block, Watch, snapshot, transfer
from shoal.core.state.packing import pack, unpack
from shoal.errors import UserError


class Net(nn.Module):
    """With a matrix in another memory format, a parameter that is used every other time, and running statistics."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.conv = nn.Conv2d(2, 4, 2).to(memory_format=torch.channels_last)  # pyright: ignore[reportCallIssue]
        self.norm = nn.BatchNorm2d(4)
        self.head = nn.Linear(4, 3)
        self.rare = nn.Parameter(torch.ones(()))

    def forward(self, t: int) -> Tensor:
        x = torch.randn(5, 2, 4, 4, generator=torch.Generator().manual_seed(t))
        y = self.head(self.norm(self.conv(x)).mean((2, 3)))
        return (y * (self.rare if t % 2 else 1.0)).square().sum()


def trained(seed: int, steps: int) -> tuple[Net, list[Block]]:
    net = Net(seed)
    blocks = blocks_of(net, adamw, bucket_bytes=100)
    go_on(net, blocks, range(steps))
    return net, blocks


def go_on(net: Net, blocks: list[Block], steps: range) -> None:
    watch = Watch(blocks)
    for t in steps:
        step(watch, blocks, net, [t])


def sent(state: transfer.State) -> dict[str, transfer.Value]:
    return unpack(pack(state).read())


def equal(one: list[Block], other: list[Block], nets: tuple[Net, Net]) -> bool:
    mine, theirs = (snapshot.capture(net, blocks) for net, blocks in zip(nets, (one, other), strict=True))
    assert mine[0].keys() == theirs[0].keys()
    return mine[1] == theirs[1] and all(torch.equal(mine[0][key], theirs[0][key]) for key in mine[0])


def test_who_has_nothing_goes_on_like_the_giver() -> None:
    (here, mine), (there, theirs) = trained(0, 5), trained(1, 0)
    for giver, taker in zip(mine, theirs, strict=True):
        transfer.take(taker, sent(transfer.export_state(giver, (), equal=True, whole=True)), (), goes_on=False)
    transfer.take_buffers(there, sent(transfer.buffers(here)))
    assert equal(mine, theirs, (here, there))
    go_on(here, mine, range(5, 8))
    go_on(there, theirs, range(5, 8))
    assert equal(mine, theirs, (here, there))


def test_only_what_all_hold_alike_changes() -> None:
    """Two were apart, at 1 and 4 of what they agree on, and had gone 10 and 20 from there; one had missed all of it."""
    common, blocks = ("outer.anchor", "outer.momentum", "outer.late"), [trained(seed, 1)[1][0] for seed in range(3)]
    for block, anchor, gone in zip(blocks, (1.0, 4.0, 0.0), (10.0, 20.0, 30.0), strict=True):
        for key, value in (("outer.anchor", anchor), ("outer.momentum", 2 * anchor), ("own", anchor)):
            block.mixing_state[key] = torch.full_like(block.x, value)
        with torch.no_grad():
            block.x.fill_(anchor + gone)
    blocks[2].mixing_state["outer.late"] = torch.ones_like(blocks[2].x)
    told = [sent(transfer.export_state(block, common, equal=False, whole=False)) for block in blocks[:2]]
    assert {key.partition("/")[0] for key in told[0]} == {"mixing.outer.anchor", "mixing.outer.momentum"}
    for block, goes_on in zip(blocks, (True, True, False), strict=True):
        transfer.take(block, transfer.mean([(0.75, told[0]), (0.25, told[1])]), common, goes_on=goes_on)
    for block, gone, own in zip(blocks, (10.0, 20.0, 0.0), (1.0, 4.0, 0.0), strict=True):
        state = {field: torch.as_tensor(value) for field, value in next(iter(block.state().values())).items()}
        assert state["mixing.outer.anchor"].unique() == 1.75 and state["mixing.outer.momentum"].unique() == 3.5
        assert state["model"].unique() == 1.75 + gone
        assert state["mixing.own"].unique() == own
        assert "mixing.outer.late" not in state


def test_counts_are_no_mean() -> None:
    one = {"a": torch.tensor([1.0, 3.0]), "step": torch.tensor(4.0), "n": torch.tensor([5]), "k": 3}
    other = {"a": torch.tensor([5.0, 3.0]), "step": torch.tensor(9.0), "n": torch.tensor([2]), "k": 8}
    one["optimizer.sum/a"], other["optimizer.sum/a"] = torch.tensor([1.0]), torch.tensor([2.0])
    found = transfer.mean([(0.25, one), (0.75, other)])
    assert {key: torch.as_tensor(value).tolist() for key, value in found.items()} == {
        "a": [4.0, 3.0],
        "step": 9.0,
        "n": [5],
        "k": 8,
        "optimizer.sum/a": [2.0],
    }
    assert transfer.mean([(0.5, one), (0.5, one | {"mixing.late/a": torch.ones(1)})]).keys() == one.keys()
    with pytest.raises(ValueError, match="k is not in all"):
        transfer.mean([(0.5, one), (0.5, {key: value for key, value in other.items() if key != "k"})])


def test_the_mean_of_equal_states_is_that_state() -> None:
    weights = torch.randn(100, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    assert torch.equal(transfer.mean([(1 / 3, {"a": weights.clone()}) for _ in range(3)])["a"], weights)


def test_the_state_of_another_model_is_refused() -> None:
    _, blocks = trained(0, 1)
    with pytest.raises(UserError, match="another model: nothing is not in"):
        transfer.take(blocks[0], {"model/nothing": torch.ones(1)}, (), goes_on=False)
    key = next(iter(transfer.export_state(blocks[0], (), equal=True, whole=True)))
    with pytest.raises(UserError, match="shape"):
        transfer.take(blocks[0], {key: torch.ones(7, 7)}, (), goes_on=False)
