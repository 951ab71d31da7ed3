"""What becomes of every kind of tensor that a model may hold."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn
from torch.testing._internal.two_tensor import TwoTensor

from shoal.core.loading import digest_of
from shoal.errors import UserError
from shoal.tensors.storage import Role, fill, pieces, role_of, roles, to_bytes, write_bytes

ONES = torch.ones(4)
PHASES = torch.polar(ONES, torch.arange(4.0))
KINDS: dict[str, tuple[Tensor, Role]] = {
    "plain": (torch.arange(6.0).reshape(2, 3).T, Role.AVERAGED),
    "complex": (PHASES, Role.AVERAGED),
    "conjugated": (PHASES.conj(), Role.AVERAGED),
    "its imaginary part": (PHASES.conj().imag, Role.AVERAGED),
    "expanded": (torch.arange(3.0).expand(2, 3), Role.AVERAGED),
    "empty": (torch.zeros(0, 3), Role.AVERAGED),
    "count": (torch.tensor(3), Role.LARGEST),
    "flag": (torch.tensor(True), Role.LARGEST),
    "float8": (ONES.to(torch.float8_e4m3fn), Role.OWN),
    "float4": (torch.arange(4, dtype=torch.uint8).view(torch.float4_e2m1fn_x2), Role.OWN),
    "sparse": (torch.eye(3).mul(PHASES[1]).to_sparse(), Role.OWN),
    "rows": (torch.eye(3).to_sparse_csr(), Role.OWN),
    "columns": (torch.eye(3).to_sparse_csc(), Role.OWN),
    "of several": (TwoTensor(ONES, ONES.clone()), Role.OWN),  # as quantised weights of libraries are
}


@pytest.mark.parametrize("kind", KINDS)
def test_values_travel_as_bytes(kind: str) -> None:
    tensor, role = KINDS[kind]
    other = torch.zeros(3).expand(2, 3) if kind == "expanded" else tensor.clone()
    write_bytes(pieces(other)[-1], torch.zeros_like(to_bytes(pieces(tensor)[-1])))  # of sparse ones the values
    assert role_of(tensor) is role and (digest_of([tensor]) != digest_of([other]) or not tensor.numel())
    for mine, first in zip(pieces(other), pieces(tensor), strict=True):
        write_bytes(mine, to_bytes(first))
    assert digest_of([tensor]) == digest_of([other])


def test_what_cannot_be_looked_into_is_named() -> None:
    with pytest.raises(UserError, match=r"'table' is nested, which cannot be sent .* plain attribute"):
        pieces(torch.nested.nested_tensor([ONES, ONES[:2]]), "'table'")


def test_a_repeated_element_is_written_once() -> None:
    rows = torch.zeros(3).expand(2, 3)
    fill(rows, torch.arange(3.0).repeat(2, 1))
    assert rows.tolist() == [[0.0, 1.0, 2.0]] * 2


def test_roles_of_a_whole_model() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2, affine=False), nn.Linear(2, 2).requires_grad_(False))
    model.register_buffer("table", ONES)
    norm = {"1.running_mean": Role.STATISTIC, "1.running_var": Role.STATISTIC, "1.num_batches_tracked": Role.LARGEST}
    assert roles(model, ["0.weight", "0.bias"]) == {
        **dict.fromkeys(["0.weight", "0.bias"], Role.TRAINED),
        **dict.fromkeys(["2.weight", "2.bias", "table"], Role.AVERAGED),
        **norm,
    }
