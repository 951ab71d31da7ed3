"""Models whose passes were captured: recognised without a GPU, which capturing needs."""

from __future__ import annotations

import inspect

import pytest
import torch
from torch import Tensor, nn

from shoal import DecentralizedDataParallel
from shoal.errors import UserError
from shoal.runtime.loop.consensus import make_evaluation_copy


def capture(module: nn.Linear) -> None:
    """As `torch.cuda.make_graphed_callables` leaves it: a function that knows the module's own parameters."""

    def new_fwd(x: Tensor) -> Tensor:
        return x @ module.weight.T + module.bias

    names = "make_graphed_callables.<locals>.make_graphed_forward.<locals>.new_fwd"
    new_fwd.__qualname__ = names
    module.forward = new_fwd  # type: ignore[method-assign]
    source = inspect.getsource(torch.cuda.make_graphed_callables)
    assert all(f"def {name}(" in source for name in names.split(".<locals>."))
    assert "func.forward = make_graphed_forward(" in source


def test_a_second_model_computes_with_its_own_parameters() -> None:
    model = nn.Sequential(nn.Linear(3, 2), nn.ReLU())
    capture(model[0])  # type: ignore[arg-type]
    mean = make_evaluation_copy(model)
    with torch.no_grad():
        mean[0].weight.zero_()  # type: ignore[union-attr, operator]
        mean[0].bias.fill_(5.0)  # type: ignore[union-attr, operator]
    assert mean(torch.ones(1, 3)).tolist() == [[5.0, 5.0]]
    assert model(torch.ones(1, 3)).tolist() != [[5.0, 5.0]]


def test_graphs_are_captured_after_wrapping() -> None:
    model = nn.Sequential(nn.Linear(3, 2))
    capture(model[0])  # type: ignore[arg-type]
    with pytest.raises(UserError, match=r"captured graphs are in 0.*wrap the model first"):
        DecentralizedDataParallel(model, torch.optim.SGD(model.parameters()))
