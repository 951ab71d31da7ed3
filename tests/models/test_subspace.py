"""The subspace GPT: its equivalence to the GPT at full rank, and its validation."""

from __future__ import annotations

import pytest
import torch

from shoal.models.gpt import GPT
from shoal.models.subspace import SubspaceGPT

SIZES = {"vocab": 13, "sequence": 7, "layers": 3, "width": 8, "heads": 2}


def test_at_full_rank_it_can_be_any_gpt() -> None:
    """U is square and orthonormal then, so E = (W − T) U and C = Uᵀ W give the same stream."""
    torch.manual_seed(3)
    plain, narrow = GPT(**SIZES, tied=False).double(), SubspaceGPT(**SIZES, rank=8).double()  # type: ignore[arg-type]
    with torch.no_grad():
        for parameter in plain.parameters():
            parameter.add_(0.5 * torch.randn_like(parameter))
        u = torch.linalg.qr(torch.randn(8, 8, dtype=torch.float64))[0]
        narrow.basis.copy_(u)
        state = {name.replace("blocks.2.", "last."): p for name, p in plain.named_parameters()}
        state["embed.weight"] = (state["embed.weight"] - narrow.table) @ u
        for name in state:
            if name.startswith("blocks.") and name.endswith(("attend.out.weight", "feed.down.weight")):
                state[name] = u.T @ state[name]
        for name, parameter in narrow.named_parameters():
            parameter.copy_(state.pop(name))
    assert not state
    ids = torch.randint(13, (2, 7))
    positions = torch.tensor([[0, 1, 2, 0, 1, 2, 3], [0, 1, 2, 3, 4, 5, 6]])
    assert float((plain(ids) - narrow(ids)).abs().max()) < 1e-10
    assert float((plain(ids, positions) - narrow(ids, positions)).abs().max()) < 1e-10


def test_its_basis_is_orthonormal_and_its_own_for_every_seed() -> None:
    torch.manual_seed(0)
    one, other = SubspaceGPT(rank=5, width=16, heads=2), SubspaceGPT(rank=5, width=16, heads=2)
    assert float((one.basis.T @ one.basis - torch.eye(5)).abs().max()) < 1e-6
    assert not torch.equal(one.basis, other.basis)
    assert not {"table", "basis"} & {name for name, _ in one.named_parameters()}


@pytest.mark.parametrize("wrong", [{"rank": 9}, {"rank": 0}, {"layers": 1}, {"heads": 3}, {"dropout": 1.0}])
def test_sizes_that_do_not_fit_are_refused(wrong: dict[str, int]) -> None:
    with pytest.raises(ValueError, match="must be"):
        SubspaceGPT(**{**SIZES, "rank": 4, **wrong})  # type: ignore[arg-type]
