"""FedFNN's rule for a table of users' embeddings: the rows of absent users follow a predicted update."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Generator, Tensor

from shoal.systems.shared.perceptron import Perceptron, fit

HIDDEN = 32
FIT_STEPS = 50
FIT_LR = 3e-3
FIT_BATCH = 128
DECAY = 0.7
"""Each use of predictions weakens the next by this factor. Their errors add up in rows that are seldom trained."""


class EmbeddingPredictor:
    """Learns the update of a user's embedding from that embedding, on the users that took part in a round.

    Each round's network is first tested on the users of the next round.
    """

    def __init__(self, max_error: float, generator: Generator) -> None:
        self._max_error = max_error
        self._generator = generator
        self._network: Perceptron | None = None
        self._strength = 1.0
        self.error = math.inf
        """The squared error in the last test, relative to that of predicting no change."""

    @property
    def trusted(self) -> bool:
        return self.error < self._max_error

    def update(self, embeddings: Tensor, updates: Sequence[Tensor]) -> Tensor:
        """The update of `embeddings` [users, width], from those of the members. A user is present if any member has
        changed its row, which then gets the mean of those members' changes."""
        senders = sum((update.any(1, keepdim=True) for update in updates), embeddings.new_zeros(len(embeddings), 1))
        mean = sum(updates, torch.zeros_like(embeddings)) / senders.clamp(min=1)
        present = senders[:, 0] > 0
        if present.all() or not present.any():
            return mean
        known = mean[present]
        predicted = self._learn(F.pad(embeddings.float().cpu(), (0, 1), value=1.0), present.cpu(), known.float().cpu())
        if not self.trusted or not predicted.isfinite().all():
            return mean
        longest = float(known.norm(dim=1).max())  # an extrapolation must not amplify itself
        predicted = self._strength * predicted.renorm(2, 0, longest)
        self._strength *= DECAY
        return torch.where(present[:, None], mean, predicted.to(mean))

    def _learn(self, features: Tensor, present: Tensor, targets: Tensor) -> Tensor:
        """Test the last network, train a new one, and return its predictions for all users."""
        inputs = features[present]
        if self._network is not None:
            self.error = float((self._network(inputs) - targets).square().sum() / targets.square().sum())
        self._network = network = Perceptron(_ridge(inputs, targets), HIDDEN, self._generator)
        rate = FIT_LR * float(targets.square().mean().sqrt())
        fit([network], inputs, targets, steps=FIT_STEPS, lr=rate, batch=FIT_BATCH, generator=self._generator)
        return network(features)


def _ridge(inputs: Tensor, targets: Tensor) -> Tensor:
    """Least squares, shrunk by about as much as there are features per user."""
    gram = (inputs.T @ inputs).double()
    penalty = gram.diagonal() * len(gram) / len(inputs) + torch.finfo(torch.float32).tiny
    return torch.linalg.solve(gram + penalty.diag(), (inputs.T @ targets).double()).float()
