"""The autoencoder of `shoal.systems.cg_fedllm.cg_fedllm`, and the pieces of an update that it encodes.

A weight's update is a sum of outer products, so its rows lie near a small subspace: that of the layer's inputs, or of
its output gradients. This subspace changes slowly, and differs from layer to layer. Each tensor is therefore read as a
matrix whose rows run along its longer side, and each range of columns, a *position*, has a linear map of its own.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Generator, Tensor

from shoal.systems.shared.perceptron import Perceptron, fit

HIDDEN = 32
FIT_LR = 3e-3
FIT_BATCH = 32


class Pieces:
    """Cuts updates into pieces of `chunk` values. Matrices with equally many rows lie side by side in one *stack*.

    Attributes:
        shapes: each stack's positions and rows.
    """

    def __init__(self, shapes: Sequence[tuple[int, ...]], chunk: int) -> None:
        self._chunk = chunk
        self._matrices = [(shape[0], math.prod(shape[1:])) if shape else (1, 1) for shape in shapes]
        self._stacks: dict[int, list[int]] = {}
        for k, matrix in enumerate(self._matrices):
            self._stacks.setdefault(min(matrix), []).append(k)
        self.shapes = [(math.ceil(sum(self._widths(own)) / chunk), rows) for rows, own in self._stacks.items()]

    def split(self, update: Tensor) -> tuple[list[Tensor], Tensor]:
        """The stacks [positions, rows, chunk] of the normalised tensors, and each tensor's root mean square."""
        tensors = update.float().cpu().split([math.prod(matrix) for matrix in self._matrices])
        scales = torch.stack([tensor.norm() / max(1, len(tensor)) ** 0.5 for tensor in tensors])
        stacks = []
        for own, (positions, rows) in zip(self._stacks.values(), self.shapes, strict=True):
            wide = torch.cat(
                [self._oriented(k, tensors[k].view(self._matrices[k]) / (scales[k] or 1.0)) for k in own], 1
            )
            padded = F.pad(wide, (0, positions * self._chunk - wide.shape[1]))
            stacks.append(padded.reshape(rows, positions, self._chunk).transpose(0, 1))
        return stacks, scales

    def join(self, stacks: Sequence[Tensor], scales: Tensor) -> Tensor:
        """The inverse of `split`."""
        tensors: dict[int, Tensor] = {}
        for own, stack in zip(self._stacks.values(), stacks, strict=True):
            widths = self._widths(own)
            wide = stack.transpose(0, 1).flatten(1)[:, : sum(widths)]
            for k, matrix in zip(own, wide.split(widths, 1), strict=True):
                tensors[k] = self._oriented(k, matrix).flatten() * scales[k]
        return torch.cat([tensors[k] for k in sorted(tensors)])

    def _widths(self, own: Sequence[int]) -> list[int]:
        return [max(self._matrices[k]) for k in own]

    def _oriented(self, k: int, matrix: Tensor) -> Tensor:
        """`matrix`, transposed if tensor `k` has more rows than columns."""
        rows, columns = self._matrices[k]
        return matrix.T if rows > columns else matrix


def blank_encoder(positions: int, chunk: int, latent: int, generator: Generator) -> Perceptron:
    """An encoder into which trained weights are copied."""
    return Perceptron(torch.zeros(positions, chunk, latent), HIDDEN, generator)


def autoencoder(stack: Tensor, latent: int, steps: int, generator: Generator) -> tuple[Perceptron, Perceptron]:
    """The encoder and the decoder for rows like those of `stack`. They begin as the projection onto the principal
    components of all pieces, and `steps` of training adapt them to each position."""
    rows = stack.flatten(0, 1)
    basis = torch.linalg.eigh((rows.T @ rows).double()).eigenvectors[:, -latent:].expand(len(stack), -1, -1)
    networks = Perceptron(basis, HIDDEN, generator), Perceptron(basis.mT, HIDDEN, generator)
    fit(networks, stack, stack, steps=steps, lr=FIT_LR, batch=FIT_BATCH, generator=generator)
    return networks
