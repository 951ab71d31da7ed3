"""Run ``torch.export`` on a model and its loss, with errors that name the place in the model's own code."""

from __future__ import annotations

import io
import re
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.export import Dim, ExportedProgram

from shoal.core.graph.loss import Loss, total_and_weight
from shoal.devices.torch_private import ASSERT_TENSOR_METADATA
from shoal.errors import UserError

ALTERNATIVES = (
    'name the modules that it applies in sequence: plan.layers = ["embed", "blocks.*", "head"], '
    'or leave it whole: plan.name = "data-parallel"'
)
LEAST_SAMPLES = 2
"""``torch.export`` would treat a batch size of one as a constant."""
_PLACE = re.compile(r'File "([^"]+)", line (\d+), in (\w+)')
_OURS = ("/torch/", "/shoal/core/graph/", "<eval_with_key>", "<string>")


class _WithLoss(nn.Module):
    """The exported module: maps the batch to the summed loss and the number of targets, followed by the loss, number of
    targets and output of each part with a local loss."""

    def __init__(self, model: nn.Module, loss: Loss) -> None:
        super().__init__()
        self.model = model
        self._loss = loss

    def forward(self, *batch: Tensor) -> tuple[Tensor, ...]:
        apart = getattr(self._loss, "apart", None)
        if apart is None:
            total, weight = total_and_weight(self._loss, self.model, batch)
            return total, weight_tensor(weight)
        total, weight, ends = apart(self.model, batch)
        end_outputs = [(own, weight_tensor(count), value) for own, count, value in ends]
        return total, weight_tensor(weight), *(tensor for end in end_outputs for tensor in end)


def weight_tensor(weight: Any) -> Tensor:
    """The number of targets, which a loss function may give as a number."""
    return weight if isinstance(weight, Tensor) else torch.ones(()) * weight


PREFIX = "model."
"""The prefix of the model's module and parameter names in the exported program."""


def export(model: nn.Module, loss: Loss, batch: tuple[Tensor, ...]) -> ExportedProgram:
    """Export one training pass, valid for any number of samples. `model` is untouched, its mode kept.

    Args:
        batch: at least two samples along the first dimension of every tensor; values do not matter.

    Raises:
        UserError: the model cannot be captured; names the file and line where it branches on a value.
    """
    if not batch or batch[0].shape[0] < LEAST_SAMPLES:
        raise UserError("capturing a model needs a batch of two samples or more", key="data", hint="give more data")
    shapes = tuple({0: Dim("samples", min=LEAST_SAMPLES)} for _ in batch)
    try:
        with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):  # it prints half a graph when it fails
            program = torch.export.export(_WithLoss(model, loss), batch, dynamic_shapes={"batch": shapes}, strict=False)
    except UserError:
        raise
    except Exception as error:
        raise _refusal(error) from error
    _drop_assertions(program.graph_module)
    return program


def _drop_assertions(root: fx.GraphModule) -> None:
    """Remove dtype and device assertions, also in ``no_grad`` regions: the graph may run under autocast or on GPUs."""
    for module in root.modules():
        if isinstance(module, fx.GraphModule):
            for node in module.graph.find_nodes(op="call_function", target=ASSERT_TENSOR_METADATA):
                module.graph.erase_node(node)
            module.recompile()


def _refusal(error: Exception) -> UserError:
    """The error with its place in the user's code: the innermost frame outside torch and this package."""
    text = str(error)
    places = [m for m in _PLACE.findall(text) if not any(part in m[0] for part in _OURS)]
    trace = error.__traceback__
    while trace is not None:
        code = trace.tb_frame.f_code
        if not any(part in code.co_filename for part in _OURS):
            places.append((code.co_filename, str(trace.tb_lineno), code.co_name))
        trace = trace.tb_next
    where = f" at {places[-1][0]}:{places[-1][1]}, in {places[-1][2]}" if places else ""
    first = next((line.strip() for line in text.splitlines() if line.strip()), type(error).__name__)
    if "specialized" in text or "Constraints violated" in text:
        first = "it fixes the number of samples"
    if type(error).__name__ == "GuardOnDataDependentSymNode":
        first = "it branches on a value of the data"
    return UserError(
        f"the model cannot be captured as a graph{where}: {first}",
        key="model.factory",
        hint=f"{ALTERNATIVES}, or compute without branching on values there",
    )
