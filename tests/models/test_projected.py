"""The GPT with learned projections: its basis stays orthonormal, and projecting never increases a norm."""

from __future__ import annotations

import pytest
import torch

from shoal.models.losses import next_token
from shoal.models.projected import Narrow, ProjectedGPT, orthonormal

SIZES = {"vocab": 13, "sequence": 7, "layers": 4, "width": 16, "heads": 2, "rank": 4, "table": 3}


@pytest.mark.system
def test_its_bases_turn_and_stay_orthonormal() -> None:
    torch.manual_seed(2)
    model = ProjectedGPT(**SIZES)  # type: ignore[arg-type]
    before = [orthonormal(side.directions.detach()) for side in model.narrow]  # type: ignore[arg-type]
    adam = torch.optim.AdamW(model.parameters(), lr=1e-2, weight_decay=0.1)
    ids = torch.randint(13, (8, 7))
    losses = []
    for _ in range(15):
        total, weight = next_token(model, (ids, ids.roll(-1, 1)))
        losses.append(float(total.detach() / weight))
        adam.zero_grad()
        total.backward()
        adam.step()
    assert losses[-1] < 0.9 * losses[0]
    for side, old in zip(model.narrow, before, strict=True):
        basis = orthonormal(side.directions.detach())  # type: ignore[arg-type]
        assert float((basis.T @ basis - torch.eye(4)).abs().max()) < 1e-5
        assert float(torch.linalg.matrix_norm(old.T @ basis, 2)) <= 1 + 1e-5
        assert float((old - basis).abs().max()) > 1e-3


def test_what_crosses_is_no_longer_than_what_it_is_made_of() -> None:
    torch.manual_seed(4)
    side = Narrow(13, 16, 4, 3).double()
    torch.nn.init.normal_(side.anchor.table.weight)
    ids, inside = torch.randint(13, (2, 5)), torch.randn(2, 5, 4, dtype=torch.float64)
    anchor, basis = side.anchor(ids), orthonormal(side.directions)
    drawn = torch.randn(2, 5, 16, dtype=torch.float64)
    assert bool((side(drawn, ids).norm(dim=-1) <= (drawn - anchor).norm(dim=-1)).all())
    assert float((side(anchor + inside @ basis.T, ids) - inside).abs().max()) < 1e-12


@pytest.mark.parametrize("wrong", [{"rank": 17}, {"table": 0}, {"cuts": 4}, {"heads": 3}])
def test_sizes_that_do_not_fit_are_refused(wrong: dict[str, int]) -> None:
    with pytest.raises(ValueError, match="must be"):
        ProjectedGPT(**{**SIZES, **wrong})  # type: ignore[arg-type]
