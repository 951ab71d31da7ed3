"""A regression task: predict the last column of a CSV file from the others."""

from __future__ import annotations

import csv

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from shoal.errors import UserError
from shoal.tasks import Batch, Prediction, Predictor, Task


class Network(nn.Module):
    """A residual perceptron. A pipeline is cut between its blocks."""

    def __init__(self, features: int, width: int = 32, layers: int = 4) -> None:
        super().__init__()
        self.embed = nn.Linear(features, width)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(layers))
        self.head = nn.Linear(width, 1)

    def forward(self, inputs: Tensor) -> Tensor:
        hidden = self.embed(inputs)
        for block in self.blocks:
            hidden = hidden + block(hidden)
        return self.head(hidden).squeeze(-1)


def squared_error(model: nn.Module, batch: Batch) -> tuple[Tensor, int]:
    """The sum over the samples, and their number. Shoal takes the mean over all workers."""
    inputs, targets = batch
    return (model(inputs) - targets).square().sum(), len(targets)


class Regression(Task):
    sample_name = "point"
    loss_unit = "squared error"

    def corpus(self) -> TensorDataset:
        rows = []
        for name in self.job.data.files:
            with (self.job.base / name).open(newline="") as file:
                _header, *records = csv.reader(file)
            rows += [[float(cell) for cell in record] for record in records]
        table = torch.tensor(rows)
        return TensorDataset(table[:, :-1], table[:, -1])

    def default_loss(self):
        return squared_error

    def predictor(self, model: nn.Module, device: torch.device) -> Predictor:
        features = self.job.model.args["features"]
        dtype = next(model.parameters()).dtype

        def predict(text: str) -> list[Prediction]:
            cells = text.split(",")
            if len(cells) != features:
                raise UserError(f"the model takes {features} numbers", key="PROMPT", hint="separate them with commas")
            inputs = torch.tensor([[float(cell) for cell in cells]], dtype=dtype, device=device)
            value = model(inputs).item()
            return [Prediction(f"{value:.3f}", {"value": value})]

        return predict
