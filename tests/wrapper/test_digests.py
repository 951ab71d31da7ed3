"""Frozen weights are sent only if they differ, and are never copied."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from shoal.wrapper.digests import CHUNK_WORDS, digest
from wrapper import oracles
from wrapper.loops import Loops

pytestmark = pytest.mark.system


@pytest.mark.quick
def test_a_digest_depends_on_every_bit_and_its_position() -> None:
    mask = (torch.arange(2 * CHUNK_WORDS + 3) % 3 == 0).float()
    changed = [mask.roll(1), mask.roll(CHUNK_WORDS), mask[:-1], torch.cat([mask, torch.zeros(1)])]
    changed += [mask.index_fill(0, torch.tensor(k), -mask[k]) for k in (0, 1, CHUNK_WORDS, len(mask) - 1)]
    assert len({digest(each) for each in (mask, *changed)}) == 1 + len(changed)
    odd = torch.arange(11, dtype=torch.uint8)
    assert digest(odd[1:]) == digest(odd[1:].clone()) != digest(odd[:-1])
    assert digest(mask[:12].view(3, 4).T) == digest(mask[:12].view(3, 4).T.contiguous())
    assert digest(mask[:5].view(1, 5)[:, 3]) == digest(torch.ones(1))


def frozen(rank: int, same: bool) -> tuple[float, float, bool, float]:
    """Bytes sent at the start and later, in units of the frozen layer; whether the mean shares it; its last weight."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 20_000, bias=False).requires_grad_(False), nn.AdaptiveAvgPool1d(2)).double()
    model.append(nn.Linear(2, 1).double())
    weight = model.get_parameter("0.weight")
    weight.data[-1, -1] = 1.0 if same else 1.0 + rank * 1e-15
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with oracles.wrap(model, optimizer, "gossip") as ddp:
        at_start = ddp._world.sent_bytes
        oracles.steps(ddp, optimizer, rank, range(2))
        copies = ddp.mean_model().get_parameter("0.weight"), ddp.mean_state_dict()["0.weight"]
        shared = all(each.data_ptr() == weight.data_ptr() for each in copies) and copies[0] is not weight
        later = ddp._world.sent_bytes - at_start
    return at_start / weight.nbytes, later / weight.nbytes, shared, float(weight[-1, -1])


@pytest.mark.parametrize("same", [True, False])
def test_frozen_weights_travel_only_if_they_differ(loops: Loops, same: bool) -> None:
    for rank, (at_start, later, shared, last) in enumerate(oracles.run(loops, 2, frozen, same)):
        assert at_start == pytest.approx(0 if same or rank else 1, abs=0.01)
        assert later < 0.01 and shared and last == 1.0
