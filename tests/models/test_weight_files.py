"""Which files of weights are opened."""

import pytest
import torch
from safetensors.torch import save_file
from torch.torch_version import TorchVersion

from shoal.errors import UserError
from shoal.models import weight_files


def test_a_torch_with_an_unsafe_unpickler_opens_only_safetensors(tmp_path, monkeypatch):
    weights = {"weight": torch.ones(2)}
    torch.save(weights, tmp_path / "model.bin")
    save_file(weights, tmp_path / "model.safetensors")
    assert weight_files.index(tmp_path / "model.bin").keys() == weights.keys()
    monkeypatch.setattr(torch, "__version__", TorchVersion("2.9.1+cu128"))
    assert weight_files.index(tmp_path / "model.safetensors").keys() == weights.keys()
    with pytest.raises(UserError, match=r"torch 2\.9\.1\+cu128 cannot read such a file safely"):
        weight_files.index(tmp_path / "model.bin")
