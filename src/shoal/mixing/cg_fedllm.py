"""CG-FedLLM: members compress their updates with an encoder, and the aggregator restores them with a decoder.

    first `warmup` rounds    updates are sent with `codec`; the aggregator then fits the autoencoder to them
    later rounds             each tensor / its RMS -> pieces of `chunk` values -> `latent` float16 values each

The autoencoder starts from the principal components of the pieces. Only the encoder is sent to the members, so there is
no error feedback, and what the autoencoder cannot represent is never learned. Quantisation with the same bytes does
better (docs/benchmarks.md). The encoder tells every member something about the others' early updates.

The autoencoder is in memory only. After a change of members or a resume the warm-up is repeated.

Source: Wu et al., "CG-FedLLM: How to Compress Gradients in Federated Fine-tuning for Large Language Models", 2024.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Literal, Self

import torch
import torch.nn.functional as F
from pydantic import Field, model_validator
from torch import Generator, Tensor

from shoal.core.world import Message, Payload, Peer, Work, dense, only_bytes
from shoal.mixing import federated
from shoal.mixing._base import chosen
from shoal.mixing._encoding import tensors_of
from shoal.mixing._federated_round import Round
from shoal.mixing._perceptron import Perceptron, fit
from shoal.mixing._protocol import Context
from shoal.utils.units import WrongValueError

CODEC = "autoencoder"
HIDDEN, FIT_LR, FIT_BATCH = 32, 1e-3, 128
PIECES = 1 << 15
"""The most pieces that the aggregator keeps for training."""


class Options(federated.Options):
    warmup: int = Field(default=3, ge=1, description="Rounds whose updates train the autoencoder.")
    chunk: int = Field(default=256, ge=1, le=4096, description="Consecutive values that are encoded together.")
    latent: int = Field(default=16, ge=1, description="The 16-bit values that are sent for each chunk.")
    fit_steps: int = Field(default=200, ge=0, description="Steps of Adam that train the autoencoder.")
    encoder: Literal["learned", "random"] = Field(
        default="learned", description='"random" is a fixed random projection of the same size, for comparison.'
    )

    @model_validator(mode="after")
    def _can_decode(self) -> Self:
        if self.secure:
            why = "the aggregator decodes each member's update, which secure aggregation hides"
            raise WrongValueError(why, 'leave it out, or write mixing.name = "federated"', key="secure")
        if self.latent > self.chunk:
            raise WrongValueError("it exceeds mixing.chunk", f"write at most {self.chunk}", key="latent")
        return self


def to_pieces(update: Tensor, sizes: Sequence[int], chunk: int) -> tuple[Tensor, Tensor]:
    """The normalised tensors of `update` as rows [pieces, chunk], and each tensor's RMS."""
    tensors = update.float().cpu().split(list(sizes))
    scales = torch.stack([tensor.norm() / max(1, len(tensor)) ** 0.5 for tensor in tensors])
    flat = torch.cat([tensor / scale if scale else tensor for tensor, scale in zip(tensors, scales, strict=True)])
    return F.pad(flat, (0, -len(flat) % chunk)).view(-1, chunk), scales


def from_pieces(pieces: Tensor, scales: Tensor, sizes: Sequence[int]) -> Tensor:
    """The inverse of `to_pieces`."""
    return pieces.flatten()[: sum(sizes)] * scales.repeat_interleave(torch.tensor(sizes))


def autoencoder(pieces: Tensor, options: Options, generator: Generator) -> tuple[Perceptron, Perceptron]:
    """The encoder and the decoder for rows like `pieces`."""
    learned = options.encoder == "learned" and len(pieces) > 0
    rows = pieces if learned else torch.randn(options.chunk, options.chunk, generator=generator)
    basis = torch.linalg.eigh((rows.T @ rows).double()).eigenvectors[:, -options.latent :]
    networks = Perceptron(basis, HIDDEN, generator), Perceptron(basis.T, HIDDEN, generator)
    if learned:
        fit(networks, pieces, pieces, steps=options.fit_steps, lr=FIT_LR, batch=FIT_BATCH, generator=generator)
    return networks


class CGFedLLM(federated.Federated):
    kind = Options
    runs_networks = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._own = own = chosen(context, Options)
        self._generator = self.world.rng("cg-fedllm")
        self._encoder = Perceptron(torch.zeros(own.chunk, own.latent), HIDDEN, self._generator)
        self._decoder: Perceptron | None = None
        self._warmup_left = own.warmup
        self._collected: list[Tensor] = []
        latents = torch.empty(-(-self.shared.numel // own.chunk), own.latent, dtype=torch.float16, device="meta")
        self._layout = latents, torch.empty(len(self.shared.sizes), dtype=torch.float32, device="meta")

    def encode(self, update: Tensor, t: int) -> Payload:
        if self._warmup_left:
            return super().encode(update, t)
        pieces, scales = to_pieces(update, self.shared.sizes, self._own.chunk)
        largest = torch.finfo(torch.float16).max
        latents = self._encoder(pieces).clamp(-largest, largest).half()
        return Payload((latents, scales), self.encoded_size().nbytes, CODEC)

    def encoded_size(self) -> Payload:
        return super().encoded_size() if self._warmup_left else only_bytes(dense(*self._layout).nbytes, CODEC)

    def decode(self, message: Message) -> Tensor:
        if self._decoder is None:
            return super().decode(message)
        latents, scales = tensors_of(message, self._layout)
        return from_pieces(self._decoder(latents.float()), scales, self.shared.sizes).to(self.shared.like)

    def aggregate(self, updates: Mapping[Peer, Tensor], weights: Mapping[Peer, float], t: int) -> Tensor:
        for update in updates.values() if self._warmup_left else ():
            pieces, _ = to_pieces(update, self.shared.sizes, self._own.chunk)
            pieces = pieces[pieces.any(1)]
            most = max(1, PIECES // (self._own.warmup * len(updates)))
            self._collected.append(pieces[torch.randperm(len(pieces), generator=self._generator)[:most]])
        return super().aggregate(updates, weights, t)

    async def after_round(self, round_: Round, *, skipped: bool) -> None:
        if skipped or not self._warmup_left:
            return
        self._warmup_left -= 1
        if self._warmup_left:
            return
        body, work = None, Work("autoencoder", lane="update", slow=True)
        if round_.aggregates:
            body = await self.world.run(self._pretrain, work, timing=only_bytes(dense(*self._encoder.weights).nbytes))
        await self.world.run(partial(self._install, await round_.broadcast("encoder", body)), work)
        self.notices.append(f"the autoencoder is trained: an update now takes {self.encoded_size().nbytes:,} bytes")

    def _pretrain(self) -> Payload:
        pieces, self._collected = torch.cat(self._collected), []
        encoder, self._decoder = autoencoder(pieces, self._own, self._generator)
        return dense(*encoder.weights)

    def _install(self, message: Message) -> None:
        for weight, value in zip(self._encoder.weights, tensors_of(message, self._encoder.weights), strict=True):
            weight.copy_(value)


def rhythm(options: Options) -> tuple[int, int]:
    return options.warmup * options.period, options.period


traits = federated.traits
strategy = CGFedLLM
