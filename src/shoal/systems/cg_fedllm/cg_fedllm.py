"""CG-FedLLM: members compress their updates with an encoder, and the aggregator restores them with a decoder.

    first `warmup` rounds    updates are sent with `codec`; the aggregator then fits the autoencoder to them
    later rounds             each tensor / its RMS -> pieces of `chunk` values -> `latent` float16 values each

The autoencoder starts from the principal components of all pieces, and training adapts it to each layer. The encoder is
sent to the members once; for LoRA of rank 16 it is as large as an uncompressed update. They get no decoder, so there is
no error feedback, and what the autoencoder cannot represent is never learned. The encoder tells every member something
about the others' early updates.

The autoencoder is in memory only. After a change of members or a resume the warm-up is repeated.

Source: Wu et al., "CG-FedLLM: How to Compress Gradients in Federated Fine-tuning for Large Language Models", 2024.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Literal, Self

import torch
from pydantic import Field, model_validator
from torch import Tensor

from shoal.core.world import Message, Payload, Peer, Work, dense, only_bytes
from shoal.mixing import federated
from shoal.mixing._base import options_of
from shoal.mixing._encoding import tensors_of
from shoal.mixing._federated_options import PLAIN_UPDATES
from shoal.mixing._federated_round import FederatedRound
from shoal.mixing._protocol import Context
from shoal.systems.cg_fedllm.autoencoder import Pieces, autoencoder, blank_encoder
from shoal.systems.shared.perceptron import Perceptron
from shoal.utils.units import WrongValueError

CODEC = "autoencoder"
KEPT_VALUES = 1 << 25
"""About the most values that the aggregator keeps for training."""


class Options(federated.Options):
    warmup: int = Field(default=3, ge=1, description="Rounds whose updates train the autoencoder.")
    chunk: int = Field(default=256, ge=1, le=4096, description="Values of a row that are encoded together.")
    latent: int = Field(default=16, ge=1, description="The 16-bit values that are sent for each chunk.")
    fit_steps: int = Field(default=200, ge=0, description="Steps of Adam that train the autoencoder.")
    encoder: Literal["learned", "random"] = Field(
        default="learned", description='"random" is a fixed random projection of the same size, for comparison.'
    )

    @model_validator(mode="after")
    def _can_decode(self) -> Self:
        if self.secure:
            why = "the aggregator decodes each member's update, which secure aggregation hides"
            raise WrongValueError(why, PLAIN_UPDATES, key="secure")
        if self.latent > self.chunk:
            raise WrongValueError("it exceeds mixing.chunk", f"write at most {self.chunk}", key="latent")
        return self


class CGFedLLM(federated.Federated):
    kind = Options
    runs_networks = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._options = own = options_of(context, Options)
        self._generator = self.world.rng("cg-fedllm")
        self._pieces = Pieces(self.shared.shapes, own.chunk)
        self._encoders: list[Perceptron] = []
        self._decoders: list[Perceptron] = []
        self._warmup_left = own.warmup
        self._collected: list[list[Tensor]] = []
        latents = (torch.empty(*shape, own.latent, dtype=torch.float16, device="meta") for shape in self._pieces.shapes)
        self._layout = *latents, torch.empty(len(self.shared.sizes), dtype=torch.float32, device="meta")

    def encode(self, update: Tensor, t: int) -> Payload:
        if self._warmup_left:
            return super().encode(update, t)
        stacks, scales = self._pieces.split(update)
        largest = torch.finfo(torch.float16).max
        latents = (encoder(stack) for encoder, stack in zip(self._encoders, stacks, strict=True))
        tensors = (each.clamp(-largest, largest).half().contiguous() for each in latents)
        return Payload((*tensors, scales), self.encoded_size().nbytes, CODEC)

    def encoded_size(self) -> Payload:
        return super().encoded_size() if self._warmup_left else only_bytes(dense(*self._layout).nbytes, CODEC)

    def decode(self, message: Message) -> Tensor:
        if not self._decoders:
            return super().decode(message)
        *latents, scales = tensors_of(message, self._layout)
        stacks = [decoder(each.float()) for decoder, each in zip(self._decoders, latents, strict=True)]
        return self._pieces.join(stacks, scales).to(self.shared.like)

    def aggregate(self, updates: Mapping[Peer, Tensor], weights: Mapping[Peer, float], t: int) -> Tensor:
        if self._warmup_left:
            row_values = self._options.chunk * sum(positions for positions, _ in self._pieces.shapes)
            most_rows = max(1, KEPT_VALUES // (self._options.warmup * len(updates) * row_values))
            for update in updates.values():
                self._collected.append([self._sample(stack, most_rows) for stack in self._pieces.split(update)[0]])
        return super().aggregate(updates, weights, t)

    def _sample(self, stack: Tensor, most_rows: int) -> Tensor:
        return stack[:, torch.randperm(stack.shape[1], generator=self._generator)[:most_rows]]

    async def after_round(self, round_: FederatedRound, *, skipped: bool) -> None:
        if skipped or not self._warmup_left:
            return
        self._warmup_left -= 1
        if self._warmup_left:
            return
        own = self._options
        self._encoders = [blank_encoder(n, own.chunk, own.latent, self._generator) for n, _ in self._pieces.shapes]
        body = None
        work = Work("autoencoder", lane="update", slow=True)
        if round_.aggregates:
            size = only_bytes(dense(*_weights(self._encoders)).nbytes)
            body = await self.world.run(self._pretrain, work, timing=size)
        await self.world.run(partial(self._install, await round_.broadcast("encoder", body)), work)
        self.notices.append(f"the autoencoder is trained: an update now takes {self.encoded_size().nbytes:,} bytes")

    def _pretrain(self) -> Payload:
        own = self._options
        stacks = [torch.cat(rows, 1) for rows in zip(*self._collected, strict=True)]
        self._collected = []
        if own.encoder == "random":  # the principal components of noise
            stacks = [torch.randn(stack.shape, generator=self._generator) for stack in stacks]
        steps = own.fit_steps if own.encoder == "learned" else 0
        pairs = [autoencoder(stack, own.latent, steps, self._generator) for stack in stacks]
        self._decoders = [decoder for _, decoder in pairs]
        return dense(*_weights([encoder for encoder, _ in pairs]))

    def _install(self, message: Message) -> None:
        weights = _weights(self._encoders)
        for weight, value in zip(weights, tensors_of(message, weights), strict=True):
            weight.copy_(value)


def _weights(networks: Sequence[Perceptron]) -> list[Tensor]:
    return [weight for network in networks for weight in network.weights]


def rhythm(options: Options) -> tuple[int, int]:
    return options.warmup * options.period, options.period


traits = federated.traits
kind = "mixing"
strategy = CGFedLLM
