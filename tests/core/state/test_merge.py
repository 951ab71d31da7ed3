"""One model of what several peers have written, by the role of each tensor."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import Tensor

from shoal.core.state import checkpoint
from shoal.core.state.merge import merged
from shoal.errors import UserError

PHASES = torch.polar(torch.ones(3), torch.arange(3.0))


def written(folder: Path, *values: Tensor) -> dict[str, Tensor]:
    """What is made of the buffer ``x``, of which every peer has one of `values`."""
    infos = [checkpoint.write_shard(folder, 1, f"p{k}", {"model/x": x}, {}, {}) for k, x in enumerate(values)]
    checkpoint.commit(folder, 1, infos, {})
    return merged(checkpoint.find(folder, 1))[0]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([PHASES.conj()] * 3, PHASES.conj()),
        ([PHASES, PHASES.conj()], torch.complex(PHASES.real, torch.zeros(3))),
        ([torch.tensor([1, 5]), torch.tensor([2, 3])], torch.tensor([2, 5])),
        ([torch.tensor([0.1], dtype=torch.float64)] * 3, torch.tensor([0.1], dtype=torch.float64)),
    ],
)
def test_every_kind_has_a_mean(tmp_path: Path, values: list[Tensor], expected: Tensor) -> None:
    assert torch.equal(written(tmp_path, *values)["model/x"], expected)


def test_weights_of_eight_bits_are_the_first_ones(tmp_path: Path) -> None:
    one, other = (torch.full((2,), x).to(torch.float8_e4m3fn) for x in (1.5, 2.5))
    assert written(tmp_path, one, other)["model/x"].tolist() == [1.5, 1.5]


def test_unlike_shapes_are_named(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"x is \(3,\) at p1 and \(2,\) at others"):
        written(tmp_path, torch.ones(2), torch.ones(3))
